//! The TLS of one listener: certificates by name, who may come in, what is spoken.
//!
//! Owns what is in force: new handshakes take it, connections that stand keep what they began with.
//! Knows no socket; who accepts has [`Session`]s made.

use std::fmt;
use std::sync::Arc;

use rustls::ServerConfig;
use rustls::server::{NoServerSessionStorage, ProducesTickets};

use crate::error::advice::REISSUE;
use crate::error::connection::TlsError;
use crate::error::warning_limit::WarningLimit;
use crate::load::material::{provider, roots};
use crate::load::pem_contents::Purpose;
use crate::load::reload::{Reloadable, Source};
use crate::port::credentials::now;
use crate::proxy::client_policy::{HandshakePolicy, TrustedClients};
use crate::proxy::session::Session;
use crate::proxy::sni::{NamedCertificate, SniResolver};
use crate::source::{LoadError, PemSource, read};
use crate::verify::ca::{ClientVerifier, ExpectedNames};
use crate::version::{Version, versions};

/// How a listener speaks TLS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerSettings {
    /// Each a certificate, with those between it and its CA, and its private key. The first one is
    /// shown to whoever asks for a name that none has.
    pub certificates: Vec<(PemSource, PemSource)>,
    /// Whether whoever asks for no name, or for one that no certificate has, is turned away.
    pub require_sni_match: bool,
    /// What clients have to show, if anything.
    pub client_auth: Option<ClientAuth>,
    /// The oldest version that is spoken.
    pub min_version: Version,
    /// What is spoken above TLS, the best first; empty: nobody says.
    pub alpn: Vec<Box<str>>,
}

/// What clients have to show.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientAuth {
    /// The CAs of their certificates.
    pub ca: PemSource,
    /// Whether those may come too that show none.
    pub optional: bool,
    /// One of these names must be in the certificate; empty: any.
    pub names: Vec<Box<str>>,
}

/// The TLS of one listener.
pub struct ServerContext(Reloadable<ServerSettings>, WarningLimit);

impl fmt::Debug for ServerContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Not what is in force: it has the private keys.
        write!(f, "Listening({:?})", self.0.source)
    }
}

/// What the files hold.
#[derive(PartialEq)]
pub(crate) struct Contents {
    pairs: Vec<(Vec<u8>, Vec<u8>)>,
    client_ca: Option<Vec<u8>>,
}

/// What comes into force.
pub(crate) struct Loaded {
    config: Arc<ServerConfig>,
    expiries: Vec<Expiry>,
    policy: Arc<HandshakePolicy>,
}

/// When a certificate ends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Expiry {
    /// The file or the resource that it is in.
    pub file: String,
    /// Its last second, since the Unix epoch.
    pub not_after: u64,
}

impl ServerContext {
    /// Reads and checks the files.
    ///
    /// # Errors
    /// [`LoadError`] names the file, what is wrong with it, and what helps.
    pub fn load(settings: ServerSettings) -> Result<Self, LoadError> {
        Ok(Self(Reloadable::load(settings)?, WarningLimit::default()))
    }

    /// What takes this one's place, on other terms. Clients resume what they began here, unless
    /// more is asked of them now.
    ///
    /// # Errors
    /// As for [`ServerContext::load`].
    pub fn reconfigure(&self, settings: ServerSettings) -> Result<Self, LoadError> {
        if settings.client_auth == self.settings().client_auth
            && settings.min_version == self.settings().min_version
        {
            Ok(Self(self.0.reconfigure(settings)?, WarningLimit::default()))
        } else {
            Self::load(settings)
        }
    }

    /// What it was loaded with.
    pub fn settings(&self) -> &ServerSettings {
        &self.0.source
    }

    /// The end of a connection that somebody opened.
    ///
    /// # Errors
    /// The system has no randomness.
    pub fn session(&self) -> Result<Session, TlsError> {
        Session::server(Arc::clone(&self.0.current().config))
    }

    /// Whether a failed handshake should be logged as a warning: the operator can fix its cause, and no
    /// similar one was logged recently.
    pub fn should_warn(&self, failure: &TlsError) -> bool {
        failure.has_advice() && self.1.allows(failure.kind())
    }

    /// What clients are asked for right now.
    pub fn policy(&self) -> Arc<HandshakePolicy> {
        Arc::clone(&self.0.current().policy)
    }

    /// Looks at the files once; new ones come into force if they can be used.
    pub fn reload(&self) {
        self.0.reload();
    }

    /// When the certificates in force end.
    pub fn expiries(&self) -> Vec<Expiry> {
        self.0.current().expiries.clone()
    }

    /// How often new files came into force, and why those on disk are not, if so.
    pub fn reload_status(&self) -> (u64, Option<LoadError>) {
        self.0.reload_status()
    }
}

impl Source for ServerSettings {
    type Contents = Contents;
    type Loaded = Loaded;

    fn read(&self) -> Result<Contents, LoadError> {
        let pairs = self.certificates.iter();
        let pairs = pairs.map(|(certificate, key)| Ok((read(certificate)?, read(key)?)));
        let client_ca = self.client_auth.as_ref().map(|clients| read(&clients.ca));
        Ok(Contents {
            pairs: pairs.collect::<Result<_, LoadError>>()?,
            client_ca: client_ca.transpose()?,
        })
    }

    fn build(
        &self,
        contents: &Contents,
        before: Option<(&Contents, &Loaded)>,
    ) -> Result<Loaded, LoadError> {
        let pairs = self.certificates.iter().zip(&contents.pairs);
        let pairs = pairs.map(|((certificate, key), read)| {
            NamedCertificate::load((certificate, key), (&read.0, &read.1), now())
        });
        let pairs = pairs.collect::<Result<Vec<_>, LoadError>>()?;
        for ((file, _), pair) in self.certificates.iter().zip(&pairs) {
            if !pair.has_alt_names() {
                tracing::warn!(%file, remedy = REISSUE, "a certificate has no subject alternative names, so no server name selects it and most clients refuse it");
            }
        }
        let expiries = self.certificates.iter().zip(&pairs);
        let expiries = expiries.map(|((certificate, _), pair)| Expiry {
            file: certificate.location(),
            not_after: pair.not_after,
        });
        let expiries = expiries.collect();
        let kept = before.map(|(_, made)| Arc::clone(&made.config.ticketer));
        let kept = kept.filter(|ticketer| ticketer.enabled());
        let clients = self.client_auth.as_ref().zip(contents.client_ca.as_ref());
        let clients = clients.map(|(settings, read)| settings.trusted_clients(read));
        let policy = HandshakePolicy {
            require_sni_match: self.require_sni_match,
            min_version: self.min_version,
            clients: clients.transpose()?,
        };
        let config = self.config(pairs, policy.clients.as_ref(), kept)?;
        Ok(Loaded {
            config: Arc::new(config),
            expiries,
            policy: Arc::new(policy),
        })
    }

    fn describe(&self) -> String {
        let pairs = self.certificates.iter();
        let mut shown: Vec<_> = pairs
            .map(|(certificate, _)| certificate.to_string())
            .collect();
        shown.extend(
            self.client_auth
                .iter()
                .map(|clients| clients.ca.to_string()),
        );
        shown.join(", ")
    }
}

impl ServerSettings {
    fn config(
        &self,
        pairs: Vec<NamedCertificate>,
        trusted: Option<&TrustedClients>,
        ticketer: Option<Arc<dyn ProducesTickets>>,
    ) -> Result<ServerConfig, LoadError> {
        let builder = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(versions(self.min_version))
            .expect("the provider has suites of these versions");
        let builder = match (&self.client_auth, trusted) {
            (Some(settings), Some(trusted)) => {
                builder.with_client_cert_verifier(Arc::new(settings.verifier(trusted)?))
            }
            _ => builder.with_no_client_auth(),
        };
        let resolver = SniResolver::new(pairs, self.require_sni_match);
        let mut config = builder.with_cert_resolver(Arc::new(resolver));
        config.alpn_protocols = self
            .alpn
            .iter()
            .map(|name| name.as_bytes().to_vec())
            .collect();
        // All that is needed to resume is in the ticket, which any worker can open.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        match ticketer.map_or_else(new_ticketer, Ok) {
            // A client's certificate is not checked again when it resumes, and each ticket is good for the next: one
            // that has expired would be let in for ever.
            Ok(ticketer) if trusted.is_none() => config.ticketer = ticketer,
            // Without randomness nothing can be resumed, nor begun.
            _ => config.send_tls13_tickets = 0,
        }
        Ok(config)
    }
}

/// Seals tickets under keys that last six hours, and opens those of the keys before.
fn new_ticketer() -> Result<Arc<dyn ProducesTickets>, rustls::Error> {
    rustls::crypto::aws_lc_rs::Ticketer::new()
}

impl ClientAuth {
    fn trusted_clients(&self, read: &[u8]) -> Result<TrustedClients, LoadError> {
        Ok(TrustedClients {
            roots: roots(&self.ca, read, &[Purpose::Clients])?,
            optional: self.optional,
            names: self.names.clone(),
        })
    }

    fn verifier(&self, trusted: &TrustedClients) -> Result<ClientVerifier, LoadError> {
        let (roots, expected) = (Arc::clone(&trusted.roots), ExpectedNames::new(&self.names));
        ClientVerifier::new(&self.ca, roots, expected, self.optional)
    }
}
