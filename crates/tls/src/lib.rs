//! TLS for the node's ports and for the proxy: loading, validation and hot reload of certificates,
//! and both sides of a connection.
//!
//! This is the only crate that uses rustls, whose types are public only for QUIC's keys. It does
//! not authorize anything, and knows application protocols only by their ALPN names.
//!
//! Skein's Rust API is what `docs/store/from-code.md` shows, with the types that those calls need.
//! Everything else in this crate is internal, and may change in any release.

mod clock;
mod error;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
pub mod hpke;
mod load;
mod mesh;
mod port;
mod provider;
mod proxy;
pub mod service;
mod source;
mod verify;
mod version;
mod x509;

pub use error::connection::{TlsError, TlsErrorKind};
pub use load::leaf::Leaf;
pub use load::material::{check_ca, check_pair, check_valid_at};
pub use load::names::dns_names;
pub use mesh::credentials::{Anchor, MeshCredentials, MeshMaterial};
pub use mesh::peer::{KeyHash, PeerCertificate, ServerCheck, ServerRejection};
pub use port::acceptor::Acceptor;
pub use port::client_identity::ClientIdentity;
pub use port::credentials::{CertificateStatus, Credentials, PortKind, RELOAD_INTERVAL};
pub use port::dial_error::{is_mismatch, was_refused};
pub use port::dialer::{ClientStream, Dialer};
pub use port::server_stream::ServerStream;
#[doc(hidden)]
pub use provider::sha256;
pub use proxy::client_policy::HandshakePolicy;
pub use proxy::downstream::{ClientAuth, Expiry, ServerContext, ServerSettings};
pub use proxy::inspect::ServedChain;
pub use proxy::managed::{ACME_ALPN, ChallengeContext, ServerCertificate};
pub use proxy::quic::{QuicContext, QuicSession};
pub use proxy::session::{Negotiated, Session};
pub use proxy::tickets::{SharedTickets, TicketKey, TicketKeys};
pub use proxy::upstream::{ClientContext, ClientSettings};
pub use source::{LoadError, PemSource, TlsFiles};
pub use version::Version;
pub use x509::validity::date;
pub use x509::xfcc::PeerIdentity;
