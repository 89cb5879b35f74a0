//! HTTP/2 (RFC 9113) and HPACK (RFC 7541) for the proxy and the store's ports, without I/O.
//!
//! The task that owns a socket passes received bytes to its [`Connection`], and writes what that
//! has queued. Requests are opened with a [`Client`] or accepted from the connection, and each has
//! a [`Stream`]. All three are handles to the same state; [`Sharing`] determines whether they are `Send`.
//!
//! Every buffer is bounded, by flow control or by a limit next to it. Timeouts are the caller's
//! job. Server push is refused and priorities are ignored.
//!
//! HTTP/3 has the same rules for fields, so [`Section`] and [`FieldWriter`] also support QPACK.

mod client;
mod config;
mod connection;
mod error;
mod frame;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod growth;
mod hpack;
mod message;
mod output;
mod section;
mod sharing;
mod state;
mod stream;
mod token_bucket;
mod window;

pub use client::Client;
pub use config::{Config, FloodLimits};
pub use connection::{Connection, Incoming, Pinger};
pub use error::{ConnectionError, Reason, StreamError};
pub use frame::PREFACE;
pub use growth::WindowBudget;
pub use hpack::FieldWriter;
pub use message::{Flaw, Request, RequestLine, Response};
pub use section::Section;
pub use sharing::{AnyThread, OneThread, Sharing};
pub use state::wakeup::Wakeup;
pub use stream::Stream;
pub use token_bucket::TokenBucket;

#[cfg(test)]
mod tests;
