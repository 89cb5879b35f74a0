//! Downstream TLS: the server context of one listener.
//!
//! New handshakes use the active config; established connections keep theirs. It does no I/O: the
//! caller drives each [`Session`].

use std::fmt;
use std::sync::Arc;

use rustls::ServerConfig;
use rustls::server::NoServerSessionStorage;

use crate::clock::now;
use crate::error::connection::TlsError;
use crate::error::warning_limit::WarningLimit;
use crate::load::material::roots;
use crate::load::pem_contents::Purpose;
use crate::load::reload::{Reloadable, Source};
use crate::provider::provider;
use crate::proxy::client_policy::{HandshakePolicy, TrustedClients};
use crate::proxy::managed::ServerCertificate;
use crate::proxy::pairs::{self, Pair};
use crate::proxy::session::Session;
use crate::proxy::sni::SniResolver;
use crate::proxy::tickets::{SharedTickets, Ticketer};
use crate::source::{LoadError, PemSource, read};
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
    pairs: Vec<pairs::Read>,
    client_ca: Option<Vec<u8>>,
}

/// The config built from the files.
pub(crate) struct Loaded {
    config: Arc<ServerConfig>,
    resolver: Arc<SniResolver>,
    pairs: Vec<Arc<Pair>>,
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
        Self::load_usable(settings)?.refuse_unusable(&[])
    }

    /// Like [`ServerContext::load`], but leaves out each unusable certificate until a reload finds
    /// it repaired. [`ServerContext::reload_status`] has the error.
    ///
    /// # Errors
    /// The CA bundle for clients is unusable.
    pub fn load_usable(settings: ServerSettings) -> Result<Self, LoadError> {
        Ok(Self(Reloadable::load(settings)?, WarningLimit::default()))
    }

    /// Builds the replacement for this context with new settings. It loads only the certificates
    /// that have changed. Session tickets stay valid while the client requirements and the minimum
    /// version are unchanged.
    ///
    /// # Errors
    /// As for [`ServerContext::load`], except for the certificates that this context already lists.
    pub fn reconfigure(&self, settings: ServerSettings) -> Result<Self, LoadError> {
        Self(self.0.reconfigure(settings)?, WarningLimit::default())
            .refuse_unusable(&self.settings().certificates)
    }

    /// Fails if a certificate is unusable that is not among `known`.
    fn refuse_unusable(self, known: &[pairs::Sources]) -> Result<Self, LoadError> {
        for pair in &self.0.current().pairs {
            if let Some(error) = &pair.error
                && !known.contains(&pair.sources)
            {
                return Err(error.clone());
            }
        }
        Ok(self)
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

    /// Rereads the files, and applies each certificate that changed and is valid.
    pub fn reload(&self) {
        self.0.reload();
    }

    /// The expiry of each active certificate.
    pub fn expiries(&self) -> Vec<Expiry> {
        let expiry = |pair: &Arc<Pair>| {
            Some(Expiry {
                file: pair.sources.0.location(),
                not_after: pair.active.as_ref()?.not_after,
            })
        };
        self.0.current().pairs.iter().filter_map(expiry).collect()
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
        let client_ca = self.client_auth.as_ref().map(|clients| read(&clients.ca));
        Ok(Contents {
            pairs: self.certificates.iter().map(pairs::read).collect(),
            client_ca: client_ca.transpose()?,
        })
    }

    fn build(
        &self,
        contents: &Contents,
        before: Option<(&Contents, &Loaded)>,
    ) -> Result<Loaded, LoadError> {
        let earlier = before.map_or(&[][..], |(_, loaded)| &loaded.pairs);
        let pairs = pairs::load(&self.certificates, &contents.pairs, earlier);
        let active = Vec::from_iter(pairs.iter().filter_map(|it| it.active.clone()));
        let previous = before.filter(|(_, loaded)| loaded.policy.min_version == self.min_version);
        let previous = previous.and_then(|(_, loaded)| loaded.ticketer.as_ref());
        let ticketer = match self.client_auth {
            // Resumption does not verify the client certificate again, and each ticket yields
            // another, so an expired certificate would be accepted forever.
            Some(_) => None,
            None => Ticketer::new(
                self.tickets.as_ref(),
                active.iter().map(|it| it.binding),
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
        let resolver = Arc::new(SniResolver::new(active, self.require_sni_match));
        let config = self.config(
            Arc::clone(&resolver),
            policy.clients.as_ref(),
            ticketer.clone(),
        )?;
        Ok(Loaded {
            config: Arc::new(config),
            resolver,
            pairs,
            ticketer,
            policy: Arc::new(policy),
        })
    }

    fn partial_error(loaded: &Loaded) -> Option<LoadError> {
        loaded.pairs.iter().find_map(|it| it.error.clone())
    }

    fn describe(&self, before: &Contents, after: &Contents) -> String {
        const NAMED_MAX: usize = 5;
        let pairs = (self.certificates.iter()).zip(before.pairs.iter().zip(&after.pairs));
        let pairs = pairs.filter_map(|((chain, _), (old, new))| (old != new).then_some(chain));
        let clients = (self.client_auth.iter()).filter(|_| before.client_ca != after.client_ca);
        let mut changed = clients.map(|it| &it.ca).chain(pairs);
        let named = Vec::from_iter(changed.by_ref().take(NAMED_MAX).map(ToString::to_string));
        match changed.count() {
            0 => named.join(", "),
            more => format!("{} and {more} more", named.join(", ")),
        }
    }
}

impl ServerSettings {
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
    use std::fs;
    use std::path::Path;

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
    fn the_log_of_a_reload_names_only_the_first_changed_certificates() {
        let pairs = Vec::from_iter((0..20).map(|it| pair(&format!("site-{it}.test"))));
        let old = settings(&Vec::from_iter(&pairs));
        let described = |renewed: std::ops::Range<usize>| {
            let mut new = settings(&Vec::from_iter(&pairs));
            new.certificates[renewed].fill(pair("renewed.test"));
            old.describe(&old.read().unwrap(), &new.read().unwrap())
        };
        assert_eq!(described(7..8), pairs[7].0.to_string());
        let many = described(2..20);
        assert!(
            many.ends_with(" and 13 more") && many.contains("site-6."),
            "{many}"
        );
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

    /// Writes a new certificate for `name` and its key to the files of `site`.
    fn issue(folder: &Path, site: &str, name: &str) -> (PemSource, PemSource) {
        let (chain, key) = pair(name);
        let write = |suffix: &str, source: PemSource| {
            let path = folder.join(format!("{site}.{suffix}"));
            fs::write(&path, read(&source).unwrap()).unwrap();
            PemSource::new(source.setting, path)
        };
        (write("crt", chain), write("key", key))
    }

    #[test]
    fn an_unusable_file_affects_no_other_certificate() {
        let folder = tempfile::tempdir().unwrap();
        let folder = folder.path();
        let [a, b] = [("a", "a.test"), ("b", "b.test")].map(|(it, name)| issue(folder, it, name));
        let context = ServerContext::load(settings(&[&a, &b])).unwrap();
        let has_error = |context: &ServerContext| {
            let error = context.reload_status().1;
            error.is_some_and(|it| it.to_string().contains("a.key"))
        };

        fs::copy(folder.join("b.key"), folder.join("a.key")).unwrap();
        issue(folder, "b", "renewed.test");
        context.reload();
        assert_eq!(context.names(), ["a.test", "renewed.test"]);
        assert!(!has_error(&context), "the certificate may follow");
        context.reload();
        assert!(has_error(&context));

        let changed = context.reconfigure(settings(&[&pair("c.test"), &a, &b]));
        let changed = changed.unwrap();
        assert_eq!(changed.names(), ["c.test", "a.test", "renewed.test"]);
        assert!(has_error(&changed));

        // A new listener is refused, and one that resumes serves the others.
        ServerContext::load(settings(&[&a, &b])).unwrap_err();
        let resumed = ServerContext::load_usable(settings(&[&a, &b])).unwrap();
        assert_eq!(resumed.names(), ["renewed.test"]);
        assert!(has_error(&resumed));

        issue(folder, "a", "repaired.test");
        for context in [context, resumed] {
            context.reload();
            assert_eq!(context.names(), ["repaired.test", "renewed.test"]);
            assert_eq!(context.reload_status().1, None);
        }
    }
}
