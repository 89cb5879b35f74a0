//! The verified certificate of a peer in the mesh, and the reasons for rejecting a server's.

use std::error::Error;
use std::io;
use std::sync::Arc;

use crate::x509::validity::date;

/// The SHA-256 hash of a public key, in the DER encoding of its SubjectPublicKeyInfo.
pub type KeyHash = [u8; 32];

/// Decides during the handshake whether a server may be talked to. Every identity of a mesh has a
/// certificate from the same CA, so the check must at least look at the role in the SPIFFE id.
pub type ServerCheck = Arc<dyn Fn(&PeerCertificate) -> Result<(), String> + Send + Sync>;

/// A certificate that chains to a trusted root of the mesh.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerCertificate {
    /// Its SPIFFE id.
    pub uri: String,
    /// Its public key.
    pub key_hash: KeyHash,
    /// The key of the trusted root that is nearest to it. This is its issuer, unless the issuer is
    /// a newer root that this side knows only through the cross-signed history.
    pub root_hash: KeyHash,
    /// The first second of its validity, since the Unix epoch.
    pub not_before: u64,
    /// The last second of its validity, since the Unix epoch.
    pub not_after: u64,
}

/// Why a server's certificate was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ServerRejection {
    /// It does not chain to a trusted root.
    #[error("the server's certificate is not from this mesh's CA; check the address")]
    Untrusted,
    /// It has expired, by this machine's clock.
    #[error(
        "the server's certificate expired on {}; check the clocks of both machines",
        date(*not_after)
    )]
    Expired {
        /// The end of its validity, in seconds since the Unix epoch.
        not_after: u64,
    },
    /// It is not valid yet, by this machine's clock.
    #[error(
        "the server's certificate is not valid before {}; check the clocks of both machines",
        date(*not_before)
    )]
    NotYetValid {
        /// The start of its validity, in seconds since the Unix epoch.
        not_before: u64,
    },
    /// The [`ServerCheck`] rejected it, with this message.
    #[error("{0}")]
    Check(String),
}

impl ServerRejection {
    /// The rejection that caused `error`, if one did.
    pub fn find<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a Self> {
        if let Some(rejection) = error.downcast_ref() {
            return Some(rejection);
        }
        // The source of an I/O error skips the error that it wraps.
        match error.downcast_ref().and_then(io::Error::get_ref) {
            Some(inner) => Self::find(inner),
            None => Self::find(error.source()?),
        }
    }
}
