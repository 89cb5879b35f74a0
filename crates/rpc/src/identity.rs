//! What the TLS handshake proved about a client.

use std::sync::Arc;

/// The Common Name of the verified certificate that the client presented. It is among the
/// extensions of every call on such a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommonName(pub Arc<str>);
