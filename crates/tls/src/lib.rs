//! TLS for every plane: certificates from files, checked, reloaded while running; both ends of a
//! connection.
//!
//! Owns everything that names rustls, whose types appear in no public signature. Never decides who
//! may connect to what, and knows no protocol above TLS but the names that ALPN has for them.

mod error;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod load;
mod port;
mod proxy;
mod source;
mod verify;
mod version;
mod x509;

pub use error::connection::{TlsError, TlsErrorKind};
pub use load::material::{check_ca, check_pair, check_valid_at};
pub use port::client_identity::ClientIdentity;
pub use port::credentials::{CertificateStatus, Credentials, PortKind, RELOAD_INTERVAL};
pub use port::dial_error::was_refused;
pub use port::dialer::{ClientStream, Dialer};
pub use port::server_stream::ServerStream;
pub use proxy::client_policy::HandshakePolicy;
pub use proxy::downstream::{ClientAuth, Expiry, ServerContext, ServerSettings};
pub use proxy::session::Session;
pub use proxy::upstream::{ClientContext, ClientSettings};
pub use source::{LoadError, PemSource, TlsFiles};
pub use version::Version;
pub use x509::validity::date;
pub use x509::xfcc::xfcc_values;
