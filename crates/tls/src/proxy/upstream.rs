//! The TLS of connections to one cluster: whom this end believes, what it shows, what it speaks.
//!
//! Owns what is in force, and what is kept to resume sessions; new files begin with none of it.
//! Knows no socket; who connects has [`Session`]s made.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use rustls::ClientConfig;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::ServerName;

use crate::error::connection::TlsError;
use crate::load::material::{provider, roots, system_roots};
use crate::load::pem_contents::Purpose;
use crate::load::reload::{Reloadable, Source};
use crate::port::credentials::now;
use crate::proxy::downstream::Expiry;
use crate::proxy::session::{FailureLog, Session};
use crate::proxy::sni::NamedCertificate;
use crate::source::{LoadError, PemSource, read, system_cas};
use crate::verify::ca::{ExpectedNames, ServerVerifier};
use crate::verify::pinned::PinnedVerifier;
use crate::version::{Version, versions};

/// How a cluster's endpoints are called.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientSettings {
    /// The CAs of the endpoints; none: those that this system trusts.
    pub ca: Option<PemSource>,
    /// One of these names must be in an endpoint's certificate; empty: the one it is called by.
    pub names: Vec<Box<str>>,
    /// SHA-256 fingerprints in lower-case hexadecimal. If there are any, exactly these certificates are
    /// trusted, and `ca` and `names` are not used.
    pub pinned_sha256: Vec<Box<str>>,
    /// What this end shows, if anything: a certificate and its key.
    pub identity: Option<(PemSource, PemSource)>,
    /// The oldest version that is spoken.
    pub min_version: Version,
    /// What is spoken above TLS, the best first; empty: nobody says.
    pub alpn: Vec<Box<str>>,
}

/// The TLS of connections to one cluster.
pub struct ClientContext(Reloadable<ClientSettings>, Option<Arc<FailureLog>>);

impl fmt::Debug for ClientContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Not what is in force: it has the private key.
        write!(f, "Calling({:?})", self.0.source)
    }
}

/// What the files hold.
#[derive(PartialEq)]
pub(crate) struct Contents {
    ca: Vec<u8>,
    identity: Option<(Vec<u8>, Vec<u8>)>,
}

/// What comes into force.
pub(crate) struct Loaded {
    config: Arc<ClientConfig>,
    expiry: Option<Expiry>,
}

impl ClientContext {
    /// Reads and checks the files.
    ///
    /// # Errors
    /// [`LoadError`] names the file, what is wrong with it, and what helps.
    pub fn load(settings: ClientSettings) -> Result<Self, LoadError> {
        Ok(Self(Reloadable::load(settings)?, None))
    }

    /// Makes its sessions log failed handshakes under the name of this cluster, at a limited rate.
    #[must_use]
    pub fn with_failure_log(self, cluster: String) -> Self {
        Self(self.0, Some(Arc::new(FailureLog::new(cluster))))
    }

    /// What it was loaded with.
    pub fn settings(&self) -> &ClientSettings {
        &self.0.source
    }

    /// The end of a connection that is opened to this host, or to this address where nobody says a
    /// name.
    ///
    /// # Errors
    /// The name is none, or the system has no randomness.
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
        let config = Arc::clone(&self.0.current().config);
        let alpn =
            protocol.map_or_else(|| config.alpn_protocols.clone(), |only| vec![only.to_vec()]);
        let session = Session::client(config, name, alpn)?;
        Ok(session.logging_to(self.1.clone(), address))
    }

    /// Looks at the files once; new ones come into force if they can be used.
    pub fn reload(&self) {
        self.0.reload();
    }

    /// When the certificate that this end shows ends, if it shows one.
    pub fn expiry(&self) -> Option<Expiry> {
        self.0.current().expiry.clone()
    }

    /// How often new files came into force, and why those on disk are not, if so.
    pub fn reload_status(&self) -> (u64, Option<LoadError>) {
        self.0.reload_status()
    }
}

impl ClientSettings {
    /// `ca` is the content of the CA file.
    fn verifier(&self, ca: &[u8]) -> Result<Arc<dyn ServerCertVerifier>, LoadError> {
        if !self.pinned_sha256.is_empty() {
            return Ok(Arc::new(PinnedVerifier::new(self.pinned_sha256.clone())));
        }
        let roots = match &self.ca {
            Some(file) => roots(file, ca, &[Purpose::Servers])?,
            None => system_roots(&system_cas("ca"), ca)?,
        };
        Ok(Arc::new(ServerVerifier::new(
            roots,
            ExpectedNames::new(&self.names),
        )))
    }
}

impl Source for ClientSettings {
    type Contents = Contents;
    type Loaded = Loaded;

    fn read(&self) -> Result<Contents, LoadError> {
        let own = self.identity.as_ref();
        let own = own.map(|(certificate, key)| Ok((read(certificate)?, read(key)?)));
        let ca = match &self.ca {
            _ if !self.pinned_sha256.is_empty() => Vec::new(),
            Some(file) => read(file)?,
            None => read(&system_cas("ca"))?,
        };
        Ok(Contents {
            ca,
            identity: own.transpose()?,
        })
    }

    fn build(
        &self,
        contents: &Contents,
        _: Option<(&Contents, &Loaded)>,
    ) -> Result<Loaded, LoadError> {
        let builder = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(versions(self.min_version))
            .expect("the provider has suites of these versions")
            .dangerous()
            .with_custom_certificate_verifier(self.verifier(&contents.ca)?);
        let (mut config, expiry) = match (&self.identity, &contents.identity) {
            (Some((certificate, key)), Some(read)) => {
                let pair = NamedCertificate::load((certificate, key), (&read.0, &read.1), now())?;
                let expiry = Expiry {
                    file: certificate.location(),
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
            config: Arc::new(config),
            expiry,
        })
    }

    fn describe(&self) -> String {
        let own = self.identity.iter().map(|(certificate, _)| certificate);
        let shown: Vec<_> = own.chain(&self.ca).map(ToString::to_string).collect();
        shown.join(", ")
    }
}
