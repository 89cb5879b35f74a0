//! The rustls verifier for either side of one service connection.

use std::sync::{Arc, OnceLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, SignatureScheme,
};
use webpki::KeyUsage;

use crate::error::connection::{TlsError, TlsErrorKind};
use crate::provider::provider;
use crate::service::id::ServiceId;
use crate::service::trust::{ServicePeer, ServiceTrust};
use crate::verify::ca::signatures_as_usual;

#[derive(Debug)]
pub(super) struct PeerVerifier {
    trust: Arc<ServiceTrust>,
    /// The service that a client dialled. A server accepts any, and authorizes each call.
    expected: Option<ServiceId>,
    verified: OnceLock<ServicePeer>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl PeerVerifier {
    pub(super) fn new(trust: Arc<ServiceTrust>, expected: Option<ServiceId>) -> Arc<Self> {
        Arc::new(Self {
            trust,
            expected,
            verified: OnceLock::new(),
            algorithms: provider().signature_verification_algorithms,
        })
    }

    /// The peer's certificate. It proves nothing until the handshake has completed.
    pub(super) fn verified(&self) -> Option<&ServicePeer> {
        self.verified.get()
    }

    fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        sent: &[CertificateDer<'_>],
        usage: KeyUsage,
        now: UnixTime,
    ) -> Result<(), Error> {
        let peer = self.trust.verify(leaf, sent, usage, now.as_secs());
        let peer = peer.and_then(|peer| match &self.expected {
            Some(expected) if *expected != peer.id => {
                let text = format!("the peer's certificate is for {}, not {expected}", peer.id);
                Err(TlsError::new(TlsErrorKind::CertificateName, text))
            }
            _ => Ok(peer),
        });
        let peer = peer.map_err(|error| CertificateError::Other(OtherError(Arc::new(error))))?;
        self.verified.get_or_init(|| peer);
        Ok(())
    }
}

impl ServerCertVerifier for PeerVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        sent: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify(leaf, sent, KeyUsage::server_auth(), now)?;
        Ok(ServerCertVerified::assertion())
    }

    signatures_as_usual!();
}

impl ClientCertVerifier for PeerVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        sent: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify(leaf, sent, KeyUsage::client_auth(), now)?;
        Ok(ClientCertVerified::assertion())
    }

    signatures_as_usual!();
}
