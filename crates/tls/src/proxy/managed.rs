//! Certificates that the caller chooses for each handshake: managed ones, and those that prove
//! control of a name to an ACME CA.

use std::fmt;
use std::sync::Arc;

use rcgen::{CertificateParams, CustomExtension, KeyPair};
use rustls::ServerConfig;
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::server::NoServerSessionStorage;
use rustls::sign::{CertifiedKey, SingleCertAndKey};

use crate::clock::now;
use crate::error::connection::TlsError;
use crate::load::material::{CertificatePem, certified_key};
use crate::provider::provider;
use crate::provider::sha256;
use crate::proxy::session::Session;
use crate::proxy::tickets::Binding;
use crate::source::{LoadError, PemSource, read};

/// The ALPN protocol of the TLS-ALPN-01 challenge (RFC 8737, 6.2).
pub const ACME_ALPN: &str = "acme-tls/1";

/// A validated certificate chain and its key. Cheap to clone.
#[derive(Clone)]
pub struct ServerCertificate {
    resolver: Arc<SingleCertAndKey>,
    not_after: u64,
    pub(crate) binding: Binding,
}

impl ServerCertificate {
    /// Parses a certificate chain and its key. The certificate may have expired.
    ///
    /// # Errors
    /// Either is malformed, or they do not match.
    pub fn load(chain: &PemSource, key: &PemSource) -> Result<Self, LoadError> {
        let pem = CertificatePem {
            chain_source: chain,
            key_source: key,
            chain: &read(chain)?,
            key: &read(key)?,
        };
        let (certified, validity) = certified_key(pem)?;
        Ok(Self {
            resolver: Arc::new(certified.into()),
            not_after: validity.not_after,
            binding: Binding::of_key(pem)?,
        })
    }

    /// The last second of its validity, since the Unix epoch; `None` once that has passed.
    pub fn valid_until(&self) -> Option<u64> {
        (self.not_after >= now()).then_some(self.not_after)
    }

    pub(crate) fn resolver(&self) -> Arc<SingleCertAndKey> {
        Arc::clone(&self.resolver)
    }
}

impl fmt::Debug for ServerCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The key is omitted.
        f.write_str("ServerCertificate")
    }
}

/// The server context of one TLS-ALPN-01 challenge. It has none of a listener's requirements on
/// clients, so its sessions must never carry application data. Cheap to clone.
#[derive(Clone)]
pub struct ChallengeContext(Arc<ServerConfig>);

impl ChallengeContext {
    /// Makes the self-signed certificate that RFC 8737, 3 specifies.
    ///
    /// # Errors
    /// `host` is not a DNS name, or the system has no source of randomness.
    pub fn new(host: &str, key_authorization: &str) -> Result<Self, LoadError> {
        Self::build(host, key_authorization).map_err(|error| {
            let source = PemSource::inline("tls-alpn-01", host, "");
            source.error(error, "check the virtual host's domain")
        })
    }

    fn build(host: &str, key_authorization: &str) -> Result<Self, Box<dyn std::error::Error>> {
        let mut parameters = CertificateParams::new([host.to_owned()])?;
        let digest = sha256(key_authorization);
        parameters.custom_extensions = vec![CustomExtension::new_acme_identifier(&digest)];
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let chain = vec![parameters.self_signed(&key)?.der().clone()];
        let key = PrivatePkcs8KeyDer::from(key.serialize_der()).into();
        // `CertifiedKey::from_der` would reject the critical extension.
        let certified = CertifiedKey::new(chain, provider().key_provider.load_private_key(key)?);
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(certified)));
        config.alpn_protocols = vec![ACME_ALPN.into()];
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(Self(Arc::new(config)))
    }

    /// Starts a server session for the CA's connection.
    ///
    /// # Errors
    /// The system has no source of randomness.
    pub fn session(&self) -> Result<Session, TlsError> {
        Session::server(Arc::clone(&self.0))
    }
}

impl fmt::Debug for ChallengeContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The config is omitted because it contains the key.
        f.write_str("ChallengeContext")
    }
}
