//! The rustls verifiers for both sides of a connection with mesh certificates.

use std::fmt;
use std::sync::{Arc, OnceLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, SignatureScheme,
};
use webpki::KeyUsage;

use crate::mesh::chain::Roots;
use crate::mesh::peer::{PeerCertificate, ServerCheck, ServerRejection};
use crate::provider::provider;
use crate::verify::ca::{ClientVerifier, signatures_as_usual};

/// Whether a server's certificate must be valid by this machine's clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Dates {
    Enforced,
    Ignored,
}

/// Verifies a server by its SPIFFE id. Its host names do not matter.
pub(crate) struct MeshServerVerifier {
    roots: Arc<Roots>,
    dates: Dates,
    check: ServerCheck,
    algorithms: WebPkiSupportedAlgorithms,
}

impl MeshServerVerifier {
    pub(crate) fn new(roots: Arc<Roots>, dates: Dates, check: ServerCheck) -> Self {
        Self {
            roots,
            dates,
            check,
            algorithms: provider().signature_verification_algorithms,
        }
    }

    fn accept(&self, server: &PeerCertificate, now: u64) -> Result<(), ServerRejection> {
        let PeerCertificate {
            not_before,
            not_after,
            ..
        } = *server;
        match self.dates {
            Dates::Enforced if now < not_before => Err(ServerRejection::NotYetValid { not_before }),
            Dates::Enforced if now > not_after => Err(ServerRejection::Expired { not_after }),
            _ => (self.check)(server).map_err(ServerRejection::Check),
        }
    }
}

impl fmt::Debug for MeshServerVerifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "MeshServerVerifier({:?})", self.dates)
    }
}

impl ServerCertVerifier for MeshServerVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        sent: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let server = self.roots.verify(leaf, sent, KeyUsage::server_auth());
        server
            .map_err(|_| ServerRejection::Untrusted)
            .and_then(|server| self.accept(&server, now.as_secs()))
            .map_err(|rejection| CertificateError::Other(OtherError(Arc::new(rejection))))?;
        Ok(ServerCertVerified::assertion())
    }

    signatures_as_usual!();
}

/// Verifies the client of one connection against the mesh's roots, and then against the port's CA
/// file if it has one.
#[derive(Debug)]
pub(crate) struct MeshClientVerifier {
    roots: Arc<Roots>,
    files: Option<Arc<ClientVerifier>>,
    is_mandatory: bool,
    hints: Vec<DistinguishedName>,
    verified: OnceLock<PeerCertificate>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl MeshClientVerifier {
    pub(crate) fn new(
        roots: Arc<Roots>,
        files: Option<Arc<ClientVerifier>>,
        is_mandatory: bool,
    ) -> Self {
        let mut hints: Vec<_> = roots.subjects().map(DistinguishedName::from).collect();
        if let Some(files) = &files {
            hints.extend_from_slice(files.root_hint_subjects());
        }
        Self {
            roots,
            files,
            is_mandatory,
            hints,
            verified: OnceLock::new(),
            algorithms: provider().signature_verification_algorithms,
        }
    }

    /// The client's mesh certificate. It proves nothing until the handshake has completed.
    pub(crate) fn verified(&self) -> Option<&PeerCertificate> {
        self.verified.get()
    }
}

impl ClientCertVerifier for MeshClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.is_mandatory
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        sent: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let client = self.roots.verify(leaf, sent, KeyUsage::client_auth());
        match (client, &self.files) {
            (Ok(client), _) if now.as_secs() < client.not_before => {
                Err(CertificateError::NotValidYet.into())
            }
            (Ok(client), _) if now.as_secs() > client.not_after => {
                Err(CertificateError::Expired.into())
            }
            (Ok(client), _) => {
                self.verified.get_or_init(|| client);
                Ok(ClientCertVerified::assertion())
            }
            (Err(_), Some(files)) => files.verify_client_cert(leaf, sent, now),
            (Err(error), None) => Err(error.into()),
        }
    }

    signatures_as_usual!();
}
