//! What a translation depends on, and what it collects beside its result.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use proxy_config::compiled::{CertificateId, ResourceName};
use proxy_config::{CertificatePem, Kind, PrivateKey, ResourceId};
use serde_json::Value;

/// A kind of xDS client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Flavor {
    /// Envoy.
    Envoy,
    /// A gRPC library that routes its own calls.
    Grpc,
}

/// Access to private keys. A translation without it contains no credentials of any kind.
pub trait Credentials {
    /// A Secret's private key in PEM format, if it can be unsealed.
    fn private_key(&self, secret: &ResourceName, key: &PrivateKey) -> Option<String>;

    /// A managed certificate, if it has been issued.
    fn managed_certificate(&self, id: &CertificateId) -> Option<KeyPair>;
}

/// A certificate and its key, in PEM format.
#[derive(Clone)]
pub struct KeyPair {
    /// The certificate, followed by its intermediates.
    pub certificate_chain: String,
    /// The private key.
    pub private_key: String,
}

/// A setting that the client cannot express.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Unsupported {
    /// The resource, such as `VirtualHost/shop`.
    pub resource: String,
    /// The field, such as `routes[2].to`.
    pub path: String,
    /// The cause, and what the client does instead.
    pub consequence: String,
    /// Whether the client refuses traffic that Skein would serve.
    pub refuses: bool,
}

impl fmt::Display for Unsupported {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}: {}", self.resource, self.path, self.consequence)
    }
}

/// Why something must not be served.
#[derive(Debug, Clone)]
pub(crate) struct Refusal {
    /// The field, relative to what is refused.
    pub(crate) field: &'static str,
    pub(crate) reason: String,
}

impl Refusal {
    pub(crate) fn new(field: &'static str, reason: impl Into<String>) -> Self {
        let reason = reason.into();
        Self { field, reason }
    }

    pub(crate) fn service(field: &'static str) -> Self {
        Self::new(field, "only Skein's nodes can call a Service")
    }

    pub(crate) fn credentials(field: &'static str) -> Self {
        let reason = "it needs credentials, which are included only for an authenticated xDS \
                      client or with --include-secrets";
        Self::new(field, reason)
    }
}

/// A resource, or a field of one.
#[derive(Debug, Clone)]
pub(crate) struct Place {
    resource: String,
    path: String,
}

impl Place {
    pub(crate) fn new(kind: Kind, name: &ResourceName) -> Self {
        let name = name.clone();
        Self {
            resource: ResourceId { kind, name }.to_string(),
            path: String::new(),
        }
    }

    pub(crate) fn defaults() -> Self {
        Self {
            resource: Kind::Defaults.to_string(),
            path: String::new(),
        }
    }

    pub(crate) fn field(&self, name: impl fmt::Display) -> Self {
        let path = format!("{}.{name}", self.path);
        Self {
            resource: self.resource.clone(),
            path: path.trim_matches('.').to_owned(),
        }
    }

    /// Reports that the client behaves differently here.
    pub(crate) fn difference(self, consequence: impl Into<String>) -> Unsupported {
        Unsupported {
            resource: self.resource,
            path: self.path,
            consequence: consequence.into(),
            refuses: false,
        }
    }

    /// Reports that the client refuses traffic, in the way that `effect` describes.
    pub(crate) fn refusal(&self, refusal: &Refusal, effect: &str) -> Unsupported {
        let consequence = format!("{}; {effect}", refusal.reason);
        Unsupported {
            refuses: true,
            ..self.field(refusal.field).difference(consequence)
        }
    }
}

/// The source of an SDS secret.
#[derive(Clone)]
pub(crate) enum Certificate {
    Secret {
        name: ResourceName,
        chain: CertificatePem,
        key: PrivateKey,
    },
    Managed(KeyPair),
    /// A `TlsCertificate` with paths on the client.
    Files(Value),
}

/// What translated config needs beside itself.
#[derive(Clone, Default)]
pub(crate) struct Collected {
    pub(crate) unsupported: BTreeSet<Unsupported>,
    /// By the name of the SDS secret.
    pub(crate) certificates: BTreeMap<String, Certificate>,
    /// The clusters for URLs in the config, by name.
    pub(crate) clusters: BTreeMap<String, Value>,
    /// The entries of `http_filters` that routes enable, by names that sort in their order.
    pub(crate) http_filters: BTreeMap<String, Value>,
}

impl Collected {
    pub(crate) fn extend(&mut self, other: &Self) {
        let other = other.clone();
        self.unsupported.extend(other.unsupported);
        self.certificates.extend(other.certificates);
        self.clusters.extend(other.clusters);
        self.http_filters.extend(other.http_filters);
    }
}

/// The state of one translation for Envoy.
pub(crate) struct Context<'a> {
    /// Whether the result is a file, which cannot refer to an xDS server.
    pub(crate) is_static: bool,
    pub(crate) credentials: Option<&'a dyn Credentials>,
    pub(crate) collected: Collected,
}

impl<'a> Context<'a> {
    pub(crate) fn dynamic(credentials: Option<&'a dyn Credentials>) -> Self {
        Self {
            is_static: false,
            credentials,
            collected: Collected::default(),
        }
    }

    pub(crate) fn report(&mut self, unsupported: Unsupported) {
        self.collected.unsupported.insert(unsupported);
    }

    pub(crate) fn differs(&mut self, at: Place, consequence: &str) {
        self.report(at.difference(consequence));
    }

    /// Fails unless the client may have credentials.
    pub(crate) fn require_credentials(&self, field: &'static str) -> Result<(), Refusal> {
        match self.credentials {
            Some(_) => Ok(()),
            None => Err(Refusal::credentials(field)),
        }
    }
}
