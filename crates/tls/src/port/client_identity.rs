//! The identity that a client proved with its certificate.
//!
//! A handshake runs when its connection is first read, after the stream was handed to a server. So
//! the identity is a handle, taken before that and filled by the handshake. Never authorizes
//! anything.

use std::sync::{Arc, OnceLock};

use crate::mesh::peer::PeerCertificate;

/// The identity of the client of one connection. It is known before the first byte of a request can
/// be read. The default is an anonymous client without TLS.
#[derive(Debug, Clone, Default)]
pub struct ClientIdentity(Option<Arc<OnceLock<Handshake>>>);

/// What a completed handshake established.
#[derive(Debug)]
pub(crate) struct Handshake {
    pub(crate) proof: Proof,
    /// Whether the port presented its mesh certificate.
    pub(crate) is_mesh_tls: bool,
}

/// The certificate that a client proved to hold.
#[derive(Debug)]
pub(crate) enum Proof {
    None,
    /// One from the port's CA file.
    File {
        common_name: Option<String>,
    },
    Mesh(PeerCertificate),
}

impl ClientIdentity {
    /// An identity with this Common Name, for callers that have no connection, such as tests.
    pub fn with_common_name(name: &str) -> Self {
        let common_name = Some(name.to_owned());
        Self::completed(Proof::File { common_name }, false)
    }

    /// An identity with this mesh certificate, for callers that have no connection, such as tests.
    pub fn with_certificate(certificate: PeerCertificate) -> Self {
        Self::completed(Proof::Mesh(certificate), true)
    }

    /// The Common Name in the subject of a certificate from the port's CA file; of several, the
    /// last. `None` without such a certificate, before the handshake has completed, and if the name
    /// is missing or empty.
    pub fn common_name(&self) -> Option<&str> {
        match &self.handshake()?.proof {
            Proof::File { common_name } => common_name.as_deref(),
            Proof::None | Proof::Mesh(_) => None,
        }
    }

    /// The client's certificate, if it is from the mesh's CA.
    pub fn certificate(&self) -> Option<&PeerCertificate> {
        match &self.handshake()?.proof {
            Proof::Mesh(certificate) => Some(certificate),
            Proof::None | Proof::File { .. } => None,
        }
    }

    /// Whether the client has a certificate from the port's CA file.
    pub fn has_file_certificate(&self) -> bool {
        self.handshake()
            .is_some_and(|handshake| matches!(handshake.proof, Proof::File { .. }))
    }

    /// Whether the connection uses TLS.
    pub fn is_tls(&self) -> bool {
        self.handshake().is_some()
    }

    /// Whether the port presented its mesh certificate on this connection. If not, the connection
    /// is in plaintext or has passed the checks of the port's certificate files.
    pub fn is_mesh_tls(&self) -> bool {
        self.handshake()
            .is_some_and(|handshake| handshake.is_mesh_tls)
    }

    /// A handle for a handshake to fill.
    pub(crate) fn pending() -> Self {
        Self(Some(Arc::default()))
    }

    pub(crate) fn set(&self, handshake: Handshake) {
        if let Some(cell) = &self.0 {
            cell.get_or_init(|| handshake);
        }
    }

    fn completed(proof: Proof, is_mesh_tls: bool) -> Self {
        let identity = Self::pending();
        identity.set(Handshake { proof, is_mesh_tls });
        identity
    }

    fn handshake(&self) -> Option<&Handshake> {
        self.0.as_ref()?.get()
    }
}
