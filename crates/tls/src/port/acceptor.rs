//! Decides which certificates each connection to a port gets, and which it may present.
//!
//! A port has certificate files, mesh credentials or both. With both, clients that ask for the
//! mesh by server name get the mesh certificate, and all others the one from the files.

use std::net::IpAddr;
use std::sync::Arc;

use rustls::ServerConfig;
use rustls::server::{NoServerSessionStorage, ResolvesServerCert, ServerConnection};

use crate::mesh::credentials::{MESH_SERVER_NAME, MeshCredentials};
use crate::mesh::verifier::MeshClientVerifier;
use crate::port::client_identity::{Handshake, Proof};
use crate::port::credentials::{Credentials, application_protocols};
use crate::port::handshake_limit::{HandshakeLimit, Permit};
use crate::provider::provider;
use crate::x509::subject::common_name;

/// The TLS settings of one port. Clones share them.
#[derive(Debug, Clone)]
pub struct Acceptor {
    certificates: Certificates,
    allows_plaintext: bool,
    handshakes: Arc<HandshakeLimit>,
}

#[derive(Debug, Clone)]
enum Certificates {
    Files(Arc<Credentials>),
    Mesh(Arc<MeshPort>),
}

#[derive(Debug)]
struct MeshPort {
    mesh: Arc<MeshCredentials>,
    files: Option<Arc<Credentials>>,
    is_for_peers: bool,
}

/// The settings that were chosen for one connection.
pub(crate) struct Selection {
    pub(crate) config: Arc<ServerConfig>,
    verifier: Option<Arc<MeshClientVerifier>>,
    is_mesh_tls: bool,
}

impl Acceptor {
    /// A port that has only certificate files.
    pub fn files(files: Arc<Credentials>) -> Self {
        Self::new(Certificates::Files(files))
    }

    /// A client or admin port of a mesh with the built-in CA. Clients need no certificate, unless
    /// they use `files` and those have both a certificate and a CA.
    pub fn for_clients(mesh: Arc<MeshCredentials>, files: Option<Arc<Credentials>>) -> Self {
        Self::new(Certificates::Mesh(Arc::new(MeshPort {
            mesh,
            files,
            is_for_peers: false,
        })))
    }

    /// The peer port of a mesh with the built-in CA. Every client needs a certificate.
    pub fn for_peers(mesh: Arc<MeshCredentials>, files: Option<Arc<Credentials>>) -> Self {
        Self::new(Certificates::Mesh(Arc::new(MeshPort {
            mesh,
            files,
            is_for_peers: true,
        })))
    }

    /// Also serves connections that do not start with a TLS handshake, as anonymous clients.
    #[must_use]
    pub fn with_plaintext(self) -> Self {
        Self {
            allows_plaintext: true,
            ..self
        }
    }

    /// The port's certificate files, if it has any.
    pub fn file_credentials(&self) -> Option<&Arc<Credentials>> {
        match &self.certificates {
            Certificates::Files(files) => Some(files),
            Certificates::Mesh(port) => port.files.as_ref(),
        }
    }

    /// Whether the port has mesh credentials.
    pub fn is_mesh(&self) -> bool {
        matches!(self.certificates, Certificates::Mesh(_))
    }

    pub(crate) fn allows_plaintext(&self) -> bool {
        self.allows_plaintext
    }

    pub(crate) fn permit(&self, from: IpAddr) -> Option<Permit> {
        self.handshakes.try_acquire(from)
    }

    /// Chooses the settings for a client that asked for `server_name`.
    pub(crate) fn select(&self, server_name: Option<&str>) -> Selection {
        match &self.certificates {
            Certificates::Files(files) => Selection {
                config: files.server(),
                verifier: None,
                is_mesh_tls: false,
            },
            Certificates::Mesh(port) => port.select(server_name == Some(MESH_SERVER_NAME)),
        }
    }

    fn new(certificates: Certificates) -> Self {
        Self {
            certificates,
            allows_plaintext: false,
            handshakes: Arc::default(),
        }
    }
}

impl MeshPort {
    fn select(&self, asks_for_mesh: bool) -> Selection {
        let active = self.mesh.active();
        let files = self.files.as_ref().filter(|_| !asks_for_mesh);
        let file_verifier = files.and_then(|files| files.client_verifier());
        let files = files.filter(|files| files.has_certificate());
        let certificate: Arc<dyn ResolvesServerCert> = match files {
            Some(files) => Arc::clone(&files.server().cert_resolver),
            None if asks_for_mesh => active.for_mesh.clone(),
            None => active.for_others.clone(),
        };
        let is_mandatory = self.is_for_peers || (files.is_some() && file_verifier.is_some());
        let roots = Arc::clone(&active.roots);
        let verifier = Arc::new(MeshClientVerifier::new(roots, file_verifier, is_mandatory));
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .expect("the provider supports the default versions")
            .with_client_cert_verifier(verifier.clone())
            .with_cert_resolver(certificate);
        config.alpn_protocols = application_protocols(self.is_for_peers);
        // No resumption: every handshake verifies the certificates against the current roots.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Selection {
            config: Arc::new(config),
            verifier: Some(verifier),
            is_mesh_tls: files.is_none(),
        }
    }
}

impl Selection {
    /// What the completed handshake of `connection` established.
    pub(crate) fn outcome(&self, connection: &ServerConnection) -> Handshake {
        let mesh = self.verifier.as_ref().and_then(|it| it.verified());
        let proof = match (mesh, connection.peer_certificates()) {
            (Some(certificate), _) => Proof::Mesh(certificate.clone()),
            (None, Some([leaf, ..])) => Proof::File {
                common_name: common_name(leaf),
            },
            (None, _) => Proof::None,
        };
        Handshake {
            proof,
            is_mesh_tls: self.is_mesh_tls,
        }
    }
}
