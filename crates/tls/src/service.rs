//! Mutual TLS between services. Each side presents a certificate of the mesh's CA that names a
//! service, and the node that holds its key.

mod certificates;
mod connection;
mod holder;
mod id;
#[doc(hidden)]
pub mod testing;
#[cfg(test)]
mod tests;
mod trust;
mod verifier;

pub use certificates::{ConnectionState, ServiceCertificates, ServiceSession};
pub use connection::{Authenticated, Handshake};
pub use holder::Holder;
pub use id::ServiceId;
pub use trust::{PeerCheck, ServicePeer, ServiceTrust};
