//! HTTP/3 (RFC 9114) for the proxy's clients, on quinn's QUIC state machine.
//!
//! Each worker has an [`Endpoint`] on its own socket. A [`Connection`] and all its [`Stream`]s are
//! used by one task, which calls [`Connection::receive`], runs the streams, and then calls
//! [`Connection::transmit`]. Heads, limits and stream errors are those of `http2-proto`, so that
//! the same code serves the requests of both versions.

mod config;
mod connection;
mod control;
mod crypto;
mod endpoint;
mod error;
mod frame;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod inbound;
mod outbound;
mod scheduler;
mod socket;
mod state;
mod steering;
mod stream;
mod window;

pub use config::{ALPN, Config};
pub use connection::{Connection, Incoming};
pub use crypto::Established;
pub use endpoint::{Endpoint, Initial};
pub use error::HandshakeError;
pub use steering::Shard;
pub use stream::Stream;
