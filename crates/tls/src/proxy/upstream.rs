//! Upstream TLS: the client context of one cluster.
//!
//! It holds the active config and the session cache, which is discarded when the files are
//! reloaded or an endpoint's certificate expires. It does no I/O: the caller drives each
//! [`Session`].

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use rustls::ClientConfig;
use rustls::client::Resumption;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::ServerName;

use crate::clock::now;
use crate::error::connection::TlsError;
use crate::load::material::{CertificatePem, roots, system_roots};
use crate::load::pem_contents::Purpose;
use crate::load::reload::{Reloadable, Source};
use crate::provider::provider;
use crate::proxy::downstream::Expiry;
use crate::proxy::session::{FailureLog, Session};
use crate::proxy::sni::NamedCertificate;
use crate::source::{LoadError, PemSource, read, system_cas};
use crate::verify::ca::{ExpectedNames, ServerVerifier};
use crate::verify::pinned::PinnedVerifier;
use crate::version::{Version, versions};

/// The TLS settings for connections to a cluster's endpoints.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientSettings {
    /// The CA bundle for verifying endpoints; `None` uses the system's.
    pub ca: Option<PemSource>,
    /// An endpoint's certificate must have one of these names; if empty, the server name.
    pub names: Vec<Box<str>>,
    /// SHA-256 fingerprints in lower-case hexadecimal. If there are any, exactly these certificates
    /// are trusted, and `ca` and `names` are not used.
    pub pinned_sha256: Vec<Box<str>>,
    /// The client certificate and its key, if any.
    pub identity: Option<(PemSource, PemSource)>,
    /// The minimum TLS version.
    pub min_version: Version,
    /// The ALPN protocols, in order of preference; if empty, ALPN is not used.
    pub alpn: Vec<Box<str>>,
}

/// The TLS client context of one cluster.
pub struct ClientContext(Reloadable<ClientSettings>, Option<Arc<FailureLog>>);

impl fmt::Debug for ClientContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The loaded config is omitted because it contains the private key.
        write!(f, "Calling({:?})", self.0.source)
    }
}

/// The raw contents of the files.
#[derive(PartialEq)]
pub(crate) struct Contents {
    ca: Vec<u8>,
    identity: Option<(Vec<u8>, Vec<u8>)>,
}

/// The config built from the files.
pub(crate) struct Loaded {
    config: Mutex<Arc<ClientConfig>>,
    /// When the first certificate behind a cached session expires, in Unix seconds.
    first_expiry: Arc<AtomicU64>,
    expiry: Option<Expiry>,
}

impl ClientContext {
    /// Reads and validates the files.
    ///
    /// # Errors
    /// [`LoadError`] names the file, the cause and the remedy.
    pub fn load(settings: ClientSettings) -> Result<Self, LoadError> {
        Ok(Self(Reloadable::load(settings)?, None))
    }

    /// Makes its sessions log failed handshakes under the name of this cluster, at a limited rate.
    #[must_use]
    pub fn with_failure_log(self, cluster: String) -> Self {
        Self(self.0, Some(Arc::new(FailureLog::new(cluster))))
    }

    /// The settings that this context was loaded with.
    pub fn settings(&self) -> &ClientSettings {
        &self.0.source
    }

    /// Starts a client session for `host`, or for `address` if there is no server name.
    ///
    /// # Errors
    /// The host name is invalid, or the system has no source of randomness.
    pub fn session(&self, host: Option<&str>, address: IpAddr) -> Result<Session, TlsError> {
        self.session_offering(host, address, None)
    }

    /// Like [`ClientContext::session`], but offers only HTTP/1.1 in ALPN.
    ///
    /// # Errors
    /// As for [`ClientContext::session`].
    pub fn session_http1(&self, host: Option<&str>, address: IpAddr) -> Result<Session, TlsError> {
        self.session_offering(host, address, Some(b"http/1.1"))
    }

    /// `protocol` replaces the configured ALPN names.
    fn session_offering(
        &self,
        host: Option<&str>,
        address: IpAddr,
        protocol: Option<&[u8]>,
    ) -> Result<Session, TlsError> {
        let name = match host {
            Some(host) => ServerName::try_from(host.to_owned()).map_err(TlsError::other)?,
            None => ServerName::IpAddress(address.into()),
        };
        let config = self.config_at(now());
        let alpn =
            protocol.map_or_else(|| config.alpn_protocols.clone(), |only| vec![only.to_vec()]);
        let session = Session::client(config, name, alpn)?;
        Ok(session.logging_to(self.1.clone(), address))
    }

    /// The config for a handshake at `now`. Resumption verifies nothing and yields new tickets, so
    /// the session cache must not outlive a certificate.
    pub(super) fn config_at(&self, now: u64) -> Arc<ClientConfig> {
        let loaded = self.0.current();
        let mut config = loaded.config.lock();
        if now > loaded.first_expiry.load(Ordering::Relaxed) {
            loaded.first_expiry.store(u64::MAX, Ordering::Relaxed);
            Arc::make_mut(&mut *config).resumption = Resumption::default();
        }
        Arc::clone(&*config)
    }

    /// Rereads the files and applies them if they changed and are valid.
    pub fn reload(&self) {
        self.0.reload();
    }

    /// The expiry of the client certificate, if there is one.
    pub fn expiry(&self) -> Option<Expiry> {
        self.0.current().expiry.clone()
    }

    /// The number of successful reloads, and the error if the files on disk are rejected.
    pub fn reload_status(&self) -> (u64, Option<LoadError>) {
        self.0.reload_status()
    }
}

impl ClientSettings {
    /// `ca` is the content of the CA file.
    fn verifier(
        &self,
        ca: &[u8],
        first_expiry: &Arc<AtomicU64>,
    ) -> Result<Arc<dyn ServerCertVerifier>, LoadError> {
        if !self.pinned_sha256.is_empty() {
            return Ok(Arc::new(PinnedVerifier::new(self.pinned_sha256.clone())));
        }
        let roots = match &self.ca {
            Some(file) => roots(file, ca, &[Purpose::Servers])?,
            None => system_roots(&system_cas("ca"), ca)?,
        };
        let verifier = ServerVerifier::new(roots, ExpectedNames::new(&self.names));
        Ok(Arc::new(verifier.reporting_to(Arc::clone(first_expiry))))
    }
}

impl Source for ClientSettings {
    type Contents = Contents;
    type Loaded = Loaded;

    fn read(&self) -> Result<Contents, LoadError> {
        let identity = self.identity.as_ref();
        let identity = identity.map(|(certificate, key)| Ok((read(certificate)?, read(key)?)));
        let ca = match &self.ca {
            _ if !self.pinned_sha256.is_empty() => Vec::new(),
            Some(file) => read(file)?,
            None => read(&system_cas("ca"))?,
        };
        Ok(Contents {
            ca,
            identity: identity.transpose()?,
        })
    }

    fn build(
        &self,
        contents: &Contents,
        _: Option<(&Contents, &Loaded)>,
    ) -> Result<Loaded, LoadError> {
        let first_expiry = Arc::new(AtomicU64::new(u64::MAX));
        let builder = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(versions(self.min_version))
            .expect("the provider supports these versions")
            .dangerous()
            .with_custom_certificate_verifier(self.verifier(&contents.ca, &first_expiry)?);
        let (mut config, expiry) = match (&self.identity, &contents.identity) {
            (Some((chain_source, key_source)), Some((chain, key))) => {
                let pem = CertificatePem {
                    chain_source,
                    key_source,
                    chain,
                    key,
                };
                let pair = NamedCertificate::load(pem, now())?;
                let expiry = Expiry {
                    file: chain_source.location(),
                    not_after: pair.not_after,
                };
                let config = builder.with_client_cert_resolver(pair.resolver());
                (config, Some(expiry))
            }
            _ => (builder.with_no_client_auth(), None),
        };
        config.alpn_protocols = self
            .alpn
            .iter()
            .map(|name| name.as_bytes().to_vec())
            .collect();
        Ok(Loaded {
            config: Mutex::new(Arc::new(config)),
            first_expiry,
            expiry,
        })
    }

    fn describe(&self, _: &Self::Contents, _: &Self::Contents) -> String {
        let identity = self.identity.iter().map(|(certificate, _)| certificate);
        let shown: Vec<_> = identity.chain(&self.ca).map(ToString::to_string).collect();
        shown.join(", ")
    }
}
