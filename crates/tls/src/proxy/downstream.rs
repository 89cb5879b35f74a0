//! The TLS of one listener: certificates by name, who may come in, what is spoken.
//!
//! Owns what is in force: new handshakes take it, connections that stand keep what they began with.
//! Knows no socket; who accepts has [`Session`]s made.

use std::fmt;
use std::sync::Arc;

use rustls::ServerConfig;
use rustls::server::{NoServerSessionStorage, ProducesTickets};

use crate::error::advice::REISSUE;
use crate::error::connection::Breach;
use crate::error::warning_limit::WarningLimit;
use crate::load::material::{provider, roots};
use crate::load::pem_contents::Purpose;
use crate::load::reload::{Reloaded, Source};
use crate::port::credentials::now;
use crate::proxy::client_policy::{Admission, Admitted};
use crate::proxy::session::Session;
use crate::proxy::sni::{Pair, Presented};
use crate::source::{Fault, Named, read};
use crate::verify::ca::{Expected, Trust};
use crate::version::{Version, versions};

/// How a listener speaks TLS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListenerTerms {
    /// Each a certificate, with those between it and its CA, and its private key. The first one is
    /// shown to whoever asks for a name that none has.
    pub certificates: Vec<(Named, Named)>,
    /// Whether whoever asks for no name, or for one that no certificate has, is turned away.
    pub names_only: bool,
    /// What clients have to show, if anything.
    pub clients: Option<ClientTerms>,
    /// The oldest version that is spoken.
    pub minimum: Version,
    /// What is spoken above TLS, the best first; empty: nobody says.
    pub alpn: Vec<Box<str>>,
}

/// What clients have to show.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientTerms {
    /// The CAs of their certificates.
    pub ca: Named,
    /// Whether those may come too that show none.
    pub optional: bool,
    /// One of these names must be in the certificate; empty: any.
    pub names: Vec<Box<str>>,
}

/// The TLS of one listener.
pub struct Listening(Reloaded<ListenerTerms>, WarningLimit);

impl fmt::Debug for Listening {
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
pub(crate) struct Made {
    config: Arc<ServerConfig>,
    expiries: Vec<Expiry>,
    admission: Arc<Admission>,
}

/// When a certificate ends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Expiry {
    /// The file or the resource that it is in.
    pub file: String,
    /// Its last second, since the Unix epoch.
    pub not_after: u64,
}

impl Listening {
    /// Reads and checks the files.
    ///
    /// # Errors
    /// [`Fault`] names the file, what is wrong with it, and what helps.
    pub fn load(terms: ListenerTerms) -> Result<Self, Fault> {
        Ok(Self(Reloaded::load(terms)?, WarningLimit::default()))
    }

    /// What takes this one's place, on other terms. Clients resume what they began here, unless
    /// more is asked of them now.
    ///
    /// # Errors
    /// As for [`Listening::load`].
    pub fn succeed(&self, terms: ListenerTerms) -> Result<Self, Fault> {
        if terms.clients == self.terms().clients && terms.minimum == self.terms().minimum {
            Ok(Self(self.0.succeed(terms)?, WarningLimit::default()))
        } else {
            Self::load(terms)
        }
    }

    /// What it was loaded with.
    pub fn terms(&self) -> &ListenerTerms {
        &self.0.source
    }

    /// The end of a connection that somebody opened.
    ///
    /// # Errors
    /// The system has no randomness.
    pub fn session(&self) -> Result<Session, Breach> {
        Session::server(Arc::clone(&self.0.made().config))
    }

    /// Whether a failed handshake should be logged as a warning: the operator can fix its cause, and no
    /// similar one was logged recently.
    pub fn should_warn(&self, failure: &Breach) -> bool {
        failure.has_advice() && self.1.allows(failure.class())
    }

    /// What clients are asked for right now.
    pub fn admission(&self) -> Arc<Admission> {
        Arc::clone(&self.0.made().admission)
    }

    /// Looks at the files once; new ones come into force if they can be used.
    pub fn look(&self) {
        self.0.look();
    }

    /// When the certificates in force end.
    pub fn expiries(&self) -> Vec<Expiry> {
        self.0.made().expiries.clone()
    }

    /// How often new files came into force, and why those on disk are not, if so.
    pub fn history(&self) -> (u64, Option<Fault>) {
        self.0.history()
    }
}

impl Source for ListenerTerms {
    type Contents = Contents;
    type Made = Made;

    fn read(&self) -> Result<Contents, Fault> {
        let pairs = self.certificates.iter();
        let pairs = pairs.map(|(certificate, key)| Ok((read(certificate)?, read(key)?)));
        let client_ca = self.clients.as_ref().map(|clients| read(&clients.ca));
        Ok(Contents {
            pairs: pairs.collect::<Result<_, Fault>>()?,
            client_ca: client_ca.transpose()?,
        })
    }

    fn make(&self, contents: &Contents, before: Option<(&Contents, &Made)>) -> Result<Made, Fault> {
        let pairs = self.certificates.iter().zip(&contents.pairs);
        let pairs = pairs.map(|((certificate, key), read)| {
            Pair::of((certificate, key), (&read.0, &read.1), now())
        });
        let pairs = pairs.collect::<Result<Vec<_>, Fault>>()?;
        for ((file, _), pair) in self.certificates.iter().zip(&pairs) {
            if !pair.has_alt_names() {
                tracing::warn!(%file, remedy = REISSUE, "a certificate has no subject alternative names, so no server name selects it and most clients refuse it");
            }
        }
        let expiries = self.certificates.iter().zip(&pairs);
        let expiries = expiries.map(|((certificate, _), pair)| Expiry {
            file: certificate.place(),
            not_after: pair.not_after,
        });
        let expiries = expiries.collect();
        let kept = before.map(|(_, made)| Arc::clone(&made.config.ticketer));
        let kept = kept.filter(|ticketer| ticketer.enabled());
        let clients = self.clients.as_ref().zip(contents.client_ca.as_ref());
        let clients = clients.map(|(terms, read)| terms.admitted(read));
        let admission = Admission {
            names_only: self.names_only,
            minimum: self.minimum,
            clients: clients.transpose()?,
        };
        let config = self.config(pairs, admission.clients.as_ref(), kept)?;
        Ok(Made {
            config: Arc::new(config),
            expiries,
            admission: Arc::new(admission),
        })
    }

    fn shown(&self) -> String {
        let pairs = self.certificates.iter();
        let mut shown: Vec<_> = pairs
            .map(|(certificate, _)| certificate.to_string())
            .collect();
        shown.extend(self.clients.iter().map(|clients| clients.ca.to_string()));
        shown.join(", ")
    }
}

impl ListenerTerms {
    fn config(
        &self,
        pairs: Vec<Pair>,
        admitted: Option<&Admitted>,
        ticketer: Option<Arc<dyn ProducesTickets>>,
    ) -> Result<ServerConfig, Fault> {
        let builder = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(versions(self.minimum))
            .expect("the provider has suites of these versions");
        let builder = match (&self.clients, admitted) {
            (Some(terms), Some(admitted)) => {
                builder.with_client_cert_verifier(Arc::new(terms.trust(admitted)?))
            }
            _ => builder.with_no_client_auth(),
        };
        let presented = Presented::new(pairs, self.names_only);
        let mut config = builder.with_cert_resolver(Arc::new(presented));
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
            Ok(ticketer) if admitted.is_none() => config.ticketer = ticketer,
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

impl ClientTerms {
    fn admitted(&self, read: &[u8]) -> Result<Admitted, Fault> {
        Ok(Admitted {
            roots: roots(&self.ca, read, &[Purpose::Clients])?,
            optional: self.optional,
            names: self.names.clone(),
        })
    }

    fn trust(&self, admitted: &Admitted) -> Result<Trust, Fault> {
        let (roots, expected) = (Arc::clone(&admitted.roots), Expected::new(&self.names));
        Trust::of_clients(&self.ca, roots, expected, self.optional)
    }
}
