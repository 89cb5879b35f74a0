//! The identity that a client proved with its certificate.
//!
//! A handshake runs when its connection is first read, after the stream was handed to a server. So
//! the identity is a handle, taken before that and filled by the handshake. Never authorizes
//! anything.

use std::sync::{Arc, OnceLock};

use crate::x509::subject::common_name;

/// The identity of the client of one connection. It is known before the first byte of a request can
/// be read. The default is an anonymous client.
#[derive(Debug, Clone, Default)]
pub struct ClientIdentity(Option<Arc<OnceLock<String>>>);

impl ClientIdentity {
    /// An identity with this Common Name, for callers that have no connection, such as tests.
    pub fn with_common_name(name: &str) -> Self {
        Self(Some(Arc::new(OnceLock::from(name.to_owned()))))
    }

    /// The Common Name in the subject of the verified client certificate; of several, the last.
    /// `None` without TLS, before the handshake has completed, without a certificate, and if the
    /// name is missing or empty.
    pub fn common_name(&self) -> Option<&str> {
        self.0.as_ref()?.get().map(String::as_str)
    }

    /// A handle for a handshake to fill.
    pub(crate) fn pending() -> Self {
        Self(Some(Arc::default()))
    }

    /// Records the certificate that the handshake verified.
    pub(crate) fn set(&self, verified: &[u8]) {
        if let (Some(cell), Some(name)) = (&self.0, common_name(verified)) {
            cell.get_or_init(|| name);
        }
    }
}
