//! Downstream TLS: the server context of one listener.
//!
//! New handshakes use the active config; established connections keep theirs. It does no I/O: the
//! caller drives each [`Session`].

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

use rustls::ServerConfig;
use rustls::server::NoServerSessionStorage;

use crate::clock::now;
use crate::error::advice::REISSUE;
use crate::error::connection::TlsError;
use crate::error::warning_limit::WarningLimit;
use crate::load::material::{CertificatePem, roots};
use crate::load::pem_contents::Purpose;
use crate::load::reload::{Reloadable, Source};
use crate::provider::provider;
use crate::proxy::client_policy::{HandshakePolicy, TrustedClients};
use crate::proxy::managed::ServerCertificate;
use crate::proxy::session::Session;
use crate::proxy::sni::{NamedCertificate, SniResolver};
use crate::proxy::tickets::{SharedTickets, Ticketer};
use crate::source::{LoadError, PemSource, read, read_shared};
use crate::verify::ca::{ClientVerifier, ExpectedNames};
use crate::version::{Version, versions};

/// The TLS settings of a listener.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerSettings {
    /// Certificate chains with their private keys. The first is the default when no certificate
    /// matches the server name.
    pub certificates: Vec<(PemSource, PemSource)>,
    /// Whether to reject clients that send no server name, or one that no certificate matches.
    pub require_sni_match: bool,
    /// The client certificate requirements, if any.
    pub client_auth: Option<ClientAuth>,
    /// The minimum TLS version.
    pub min_version: Version,
    /// The ALPN protocols, in order of preference; if empty, ALPN is not used.
    pub alpn: Vec<Box<str>>,
    /// `None` resumes sessions only in this process.
    pub tickets: Option<SharedTickets>,
}

/// Client certificate requirements.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientAuth {
    /// The CA bundle for verifying clients.
    pub ca: PemSource,
    /// Whether clients without a certificate are accepted.
    pub optional: bool,
    /// The certificate must have one of these names; if empty, any name is accepted.
    pub names: Vec<Box<str>>,
}

/// The TLS server context of one listener.
pub struct ServerContext(Reloadable<ServerSettings>, WarningLimit);

impl fmt::Debug for ServerContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The loaded config is omitted because it contains the private keys.
        write!(f, "Listening({:?})", self.0.source)
    }
}

/// The raw contents of the files.
#[derive(PartialEq)]
pub(crate) struct Contents {
    pairs: Vec<PairContents>,
    client_ca: Option<Vec<u8>>,
}

#[derive(PartialEq)]
struct PairContents {
    chain: Arc<[u8]>,
    key: Arc<[u8]>,
}

/// The config built from the files.
pub(crate) struct Loaded {
    config: Arc<ServerConfig>,
    resolver: Arc<SniResolver>,
    expiries: Vec<Expiry>,
    ticketer: Option<Ticketer>,
    policy: Arc<HandshakePolicy>,
}

/// When a certificate expires.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Expiry {
    /// The file or resource that contains the certificate.
    pub file: String,
    /// The last second of its validity, since the Unix epoch.
    pub not_after: u64,
}

impl ServerContext {
    /// Reads and validates the files.
    ///
    /// # Errors
    /// [`LoadError`] names the file, the cause and the remedy.
    pub fn load(settings: ServerSettings) -> Result<Self, LoadError> {
        Ok(Self(Reloadable::load(settings)?, WarningLimit::default()))
    }

    /// Builds the replacement for this context with new settings. It loads only the certificates
    /// that have changed. Session tickets stay valid while the client requirements and the minimum
    /// version are unchanged.
    ///
    /// # Errors
    /// As for [`ServerContext::load`].
    pub fn reconfigure(&self, settings: ServerSettings) -> Result<Self, LoadError> {
        Ok(Self(self.0.reconfigure(settings)?, WarningLimit::default()))
    }

    /// The settings that this context was loaded with.
    pub fn settings(&self) -> &ServerSettings {
        &self.0.source
    }

    /// Starts a server session for an accepted connection.
    ///
    /// # Errors
    /// The system has no source of randomness.
    pub fn session(&self) -> Result<Session, TlsError> {
        Session::server(Arc::clone(&self.0.current().config))
    }

    /// Like [`ServerContext::session`], but presents `certificate` instead of one of its own.
    ///
    /// # Errors
    /// The system has no source of randomness.
    pub fn session_with(&self, certificate: &ServerCertificate) -> Result<Session, TlsError> {
        let mut config = self.config();
        config.cert_resolver = certificate.resolver();
        if let Some(ticketer) = self.ticketer() {
            ticketer.bind_to(certificate.binding);
            config.ticketer = Arc::new(ticketer);
        }
        Session::server(Arc::new(config))
    }

    /// Whether one of this context's certificates matches a server name, and has not expired.
    pub fn has_certificate_for(&self, server_name: &str) -> bool {
        self.0
            .current()
            .resolver
            .has_unexpired_match(server_name, now())
    }

    /// A copy of the active config, to adapt for one handshake.
    pub(super) fn config(&self) -> ServerConfig {
        ServerConfig::clone(&self.0.current().config)
    }

    /// A copy of the active ticketer, unless sessions are never resumed.
    pub(super) fn ticketer(&self) -> Option<Ticketer> {
        self.0.current().ticketer.clone()
    }

    pub(super) fn resolver(&self) -> Arc<SniResolver> {
        Arc::clone(&self.0.current().resolver)
    }

    /// Whether a failed handshake should be logged as a warning: the operator can fix its cause,
    /// and no similar one was logged recently.
    pub fn should_warn(&self, failure: &TlsError) -> bool {
        failure.has_advice() && self.1.allows(failure.kind())
    }

    /// The current requirements on clients.
    pub fn policy(&self) -> Arc<HandshakePolicy> {
        Arc::clone(&self.0.current().policy)
    }

    /// Rereads the files and applies them if they changed and are valid.
    pub fn reload(&self) {
        self.0.reload();
    }

    /// The expiry of each active certificate.
    pub fn expiries(&self) -> Vec<Expiry> {
        self.0.current().expiries.clone()
    }

    /// The number of successful reloads, and the error if the files on disk are rejected.
    pub fn reload_status(&self) -> (u64, Option<LoadError>) {
        self.0.reload_status()
    }
}

impl Source for ServerSettings {
    type Contents = Contents;
    type Loaded = Loaded;

    fn read(&self) -> Result<Contents, LoadError> {
        let pairs = self.certificates.iter();
        let pairs = pairs.map(|(chain, key)| {
            Ok(PairContents {
                chain: read_shared(chain)?,
                key: read_shared(key)?,
            })
        });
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
        let pairs = self.load_pairs(contents, before)?;
        let expiries = self.certificates.iter().zip(&pairs);
        let expiries = expiries.map(|((certificate, _), pair)| Expiry {
            file: certificate.location(),
            not_after: pair.not_after,
        });
        let expiries = expiries.collect();
        let previous = before.filter(|(_, loaded)| loaded.policy.min_version == self.min_version);
        let previous = previous.and_then(|(_, loaded)| loaded.ticketer.as_ref());
        let ticketer = match self.client_auth {
            // Resumption does not verify the client certificate again, and each ticket yields
            // another, so an expired certificate would be accepted forever.
            Some(_) => None,
            None => Ticketer::new(
                self.tickets.as_ref(),
                pairs.iter().map(|it| it.binding),
                previous,
            ),
        };
        let clients = self.client_auth.as_ref().zip(contents.client_ca.as_ref());
        let clients = clients.map(|(settings, read)| settings.trusted_clients(read));
        let policy = HandshakePolicy {
            require_sni_match: self.require_sni_match,
            min_version: self.min_version,
            clients: clients.transpose()?,
        };
        let resolver = Arc::new(SniResolver::new(pairs, self.require_sni_match));
        let config = self.config(
            Arc::clone(&resolver),
            policy.clients.as_ref(),
            ticketer.clone(),
        )?;
        Ok(Loaded {
            config: Arc::new(config),
            resolver,
            expiries,
            ticketer,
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
    /// Takes each certificate from `before` if its source had the same contents there.
    fn load_pairs(
        &self,
        contents: &Contents,
        before: Option<(&Contents, &Loaded)>,
    ) -> Result<Vec<Arc<NamedCertificate>>, LoadError> {
        let known = before.into_iter().flat_map(|(contents, loaded)| {
            let locations = loaded.expiries.iter().map(|it| it.file.as_str());
            locations.zip(contents.pairs.iter().zip(&loaded.resolver.all))
        });
        let known: HashMap<_, _> = known.collect();
        let pairs = self.certificates.iter().zip(&contents.pairs);
        let pairs = pairs.map(|((chain_source, key_source), pem)| {
            if let Some(&(known_pem, pair)) = known.get(chain_source.location().as_str())
                && known_pem == pem
            {
                return Ok(Arc::clone(pair));
            }
            let pem = CertificatePem {
                chain_source,
                key_source,
                chain: &pem.chain,
                key: &pem.key,
            };
            let pair = NamedCertificate::load(pem, now())?;
            if !pair.has_alt_names() {
                tracing::warn!(file = %chain_source, remedy = REISSUE, "a certificate has no subject alternative names, so no server name selects it and most clients refuse it");
            }
            Ok(Arc::new(pair))
        });
        pairs.collect()
    }

    fn config(
        &self,
        resolver: Arc<SniResolver>,
        trusted: Option<&TrustedClients>,
        ticketer: Option<Ticketer>,
    ) -> Result<ServerConfig, LoadError> {
        let builder = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(versions(self.min_version))
            .expect("the provider supports these versions");
        let builder = match (&self.client_auth, trusted) {
            (Some(settings), Some(trusted)) => {
                builder.with_client_cert_verifier(Arc::new(settings.verifier(trusted)?))
            }
            _ => builder.with_no_client_auth(),
        };
        let mut config = builder.with_cert_resolver(resolver);
        config.alpn_protocols = self
            .alpn
            .iter()
            .map(|name| name.as_bytes().to_vec())
            .collect();
        // Resumption uses stateless tickets, which any worker can decrypt.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        match ticketer {
            Some(ticketer) => config.ticketer = Arc::new(ticketer),
            None => config.send_tls13_tickets = 0,
        }
        Ok(config)
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    fn pair(name: &str) -> (PemSource, PemSource) {
        let key = rcgen::KeyPair::generate().unwrap();
        let parameters = rcgen::CertificateParams::new(vec![name.to_owned()]).unwrap();
        let chain = parameters.self_signed(&key).unwrap().pem();
        (
            PemSource::inline("certificate_chain", name, chain),
            PemSource::inline("private_key", name, key.serialize_pem()),
        )
    }

    fn settings(certificates: &[&(PemSource, PemSource)]) -> ServerSettings {
        ServerSettings {
            certificates: certificates.iter().copied().cloned().collect(),
            require_sni_match: false,
            client_auth: None,
            min_version: Version::V12,
            alpn: Vec::new(),
            tickets: None,
        }
    }

    #[test]
    fn only_changed_certificates_are_loaded_and_the_old_ones_are_released() {
        let [kept, replaced, deleted, renewed] = ["a.test", "b.test", "c.test", "b.test"].map(pair);
        let old = ServerContext::load(settings(&[&deleted, &replaced, &kept])).unwrap();
        let loaded = Vec::from_iter(old.resolver().all.iter().map(Arc::downgrade));
        let new = old.reconfigure(ServerSettings {
            min_version: Version::V13,
            ..settings(&[&kept, &renewed])
        });
        let new = new.unwrap();
        drop(old);
        assert!(loaded[0].upgrade().is_none() && loaded[1].upgrade().is_none());
        assert_eq!(loaded[2].as_ptr(), Arc::as_ptr(&new.resolver().all[0]));
        assert_eq!(new.names(), ["a.test", "b.test"]);

        // Either half of a pair may change alone.
        for mixed in [(renewed.0, replaced.1), (replaced.0, renewed.1)] {
            let error = new.reconfigure(settings(&[&mixed])).unwrap_err();
            assert!(error.to_string().contains("does not match"), "{error}");
        }
    }
}
