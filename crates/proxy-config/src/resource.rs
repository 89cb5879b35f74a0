//! Resources as people write them and as the store keeps them.
//!
//! Owns identity (kind, namespace, name and the key made of them), what all kinds have in common,
//! and the canonical JSON. Never looks at a second resource: that is `link`.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use model::CONFIG_PREFIX;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::compiled::ResourceName;
use crate::diagnostic::{Location, suggest};
use crate::value::{Name, PrivateKey};

pub use crate::kind::cluster::split::{Target, Targets};
pub use crate::kind::cluster::{ClusterSpec, EndpointSpec, LimitsSpec, SlowStartSpec};
pub use crate::kind::defaults::DefaultsSpec;
pub use crate::kind::listener::passthrough::spec::{TlsMatchSpec, TlsRouteSpec};
pub use crate::kind::listener::{ListenerProtocol, ListenerSpec};
pub use crate::kind::secret::SecretSpec;
pub(crate) use crate::kind::secret::SecretUse;
pub use crate::kind::virtual_host::route::action::spec::{
    RedirectSpec, RegexRewriteSpec, RespondSpec, RewriteSpec, Scheme,
};
pub use crate::kind::virtual_host::route::mirror::spec::{MirrorSpec, Percent};
pub use crate::kind::virtual_host::{Expectation, MatchSpec, RouteSpec, VirtualHostSpec};
pub use crate::matching::spec::{HeaderSpec, QuerySpec};
pub use crate::policy::connections::spec::{
    ConnectionKeepaliveSpec, ConnectionsSpec, TcpKeepaliveSpec,
};
pub use crate::policy::hash::{CookieName, CookieSpec, HashSpec};
pub use crate::policy::headers::spec::{HeaderEditsSpec, HeadersSpec};
pub use crate::policy::health_check::spec::HealthCheckSpec;
pub use crate::policy::outlier::spec::OutlierSpec;
pub use crate::policy::proxy_protocol::spec::{ProxyProtocolFields, ProxyProtocolSpec};
pub use crate::policy::retry::spec::{BackOffSpec, RetryCondition, RetrySpec};
pub use crate::policy::subset::spec::{FallbackPolicy, SubsetsSpec};
pub(crate) use crate::policy::tls::spec::NamedSecret;
pub use crate::policy::tls::spec::{
    CertificateFiles, CertificateSpec, ClientCertificateMode, ClientCertificateSpec,
    ClusterTlsSpec, ListenerTlsSpec, TlsMode,
};
pub use crate::value::selector::NodeSelector;

/// The version of the stored form.
pub(crate) const SCHEMA: u32 = 1;
/// The largest canonical form of one resource; more is refused. Below what one request to the store
/// may carry.
pub const RESOURCE_BYTES_MAX: usize = 1 << 20;

/// What a resource is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Kind {
    /// Mesh-wide settings.
    Defaults,
    /// A certificate and its key, or CAs.
    Secret,
    /// A group of upstream endpoints.
    Cluster,
    /// Routes for some domains.
    VirtualHost,
    /// A bound address.
    Listener,
}

impl Kind {
    /// All kinds.
    pub const ALL: [Self; 5] = [
        Self::Defaults,
        Self::Secret,
        Self::Cluster,
        Self::VirtualHost,
        Self::Listener,
    ];

    /// The word, as in `kind: Listener`.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Defaults => "Defaults",
            Self::Secret => "Secret",
            Self::Cluster => "Cluster",
            Self::VirtualHost => "VirtualHost",
            Self::Listener => "Listener",
        }
    }

    /// The kind that is written exactly so.
    fn from_exact(word: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.as_str() == word)
    }

    /// The remedy for a word that is no kind.
    pub(crate) fn suggest(word: &str) -> String {
        suggest(word, &Self::ALL.map(Self::as_str))
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The word is no kind.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{word}` is not a kind; {remedy}")]
pub struct ParseKindError {
    word: String,
    remedy: String,
}

impl FromStr for Kind {
    type Err = ParseKindError;

    /// Reads the word as people type it: in any case, with `-` or `_` or without, in the plural
    /// too.
    fn from_str(text: &str) -> Result<Self, ParseKindError> {
        let plain = |word: &str| word.to_ascii_lowercase().replace(['-', '_'], "");
        let word = plain(text);
        let is_valid = |kind: &Self| {
            let known = plain(kind.as_str());
            word == known || word.strip_suffix('s') == Some(known.as_str())
        };
        Self::ALL
            .into_iter()
            .find(is_valid)
            .ok_or_else(|| ParseKindError {
                word: text.to_owned(),
                remedy: Self::suggest(text),
            })
    }
}

/// Which resource: at most one has it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ResourceId {
    /// Its kind.
    pub kind: Kind,
    /// Its namespace and name.
    pub name: ResourceName,
}

impl ResourceId {
    /// The key in the store.
    pub fn key(&self) -> String {
        format!(
            "{CONFIG_PREFIX}{}/{}/{}",
            self.name.namespace, self.kind, self.name.name
        )
    }

    /// The resource that a key holds; `None` where the key is of another form.
    pub fn from_key(key: &str) -> Option<Self> {
        let mut parts = key.strip_prefix(CONFIG_PREFIX)?.split('/');
        let namespace: Name = parts.next()?.parse().ok()?;
        let kind = Kind::from_exact(parts.next()?)?;
        let name: Name = parts.next()?.parse().ok()?;
        let name = ResourceName {
            namespace: namespace.shared().clone(),
            name: name.shared().clone(),
        };
        parts.next().is_none().then_some(Self { kind, name })
    }
}

impl fmt::Display for ResourceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.kind, self.name)
    }
}

/// What all kinds have in common.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Metadata {
    /// The namespace; `default` unless given.
    #[serde(default, skip_serializing_if = "is_default")]
    pub namespace: Name,
    /// The name, unique for its kind in the namespace. (Defaults need none.)
    pub name: Name,
    /// Words for people and tools to select by.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Notes for people and tools.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
    /// The nodes where it applies; left out: everywhere.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nodes: Option<NodeSelector>,
}

/// What a resource says beyond its [`Metadata`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum Spec {
    /// Mesh-wide settings.
    Defaults(DefaultsSpec),
    /// A group of upstream endpoints.
    Cluster(Box<ClusterSpec>),
    /// Routes for some domains.
    VirtualHost(VirtualHostSpec),
    /// A bound address.
    Listener(ListenerSpec),
    /// A certificate and its key, or CAs.
    Secret(SecretSpec),
}

/// A resource whose every word is well-formed. Whether it fits with others, `check` says.
#[derive(Debug, Clone)]
pub struct Resource {
    /// What all kinds have in common.
    pub metadata: Metadata,
    /// The rest.
    pub spec: Spec,
    /// Where it was written, if it comes from an input. Not a part of what it says.
    pub location: Option<Location>,
}

impl PartialEq for Resource {
    fn eq(&self, other: &Self) -> bool {
        self.metadata == other.metadata && self.spec == other.spec
    }
}

impl Eq for Resource {}

/// The stored form: what reads it finds the version first.
#[derive(Serialize)]
struct Stored<'a> {
    schema: u32,
    kind: Kind,
    #[serde(flatten)]
    metadata: &'a Metadata,
    #[serde(flatten)]
    spec: &'a Spec,
}

impl Resource {
    /// Its kind.
    pub fn kind(&self) -> Kind {
        match self.spec {
            Spec::Defaults(_) => Kind::Defaults,
            Spec::Cluster(_) => Kind::Cluster,
            Spec::VirtualHost(_) => Kind::VirtualHost,
            Spec::Listener(_) => Kind::Listener,
            Spec::Secret(_) => Kind::Secret,
        }
    }

    /// Its namespace and name.
    pub fn name(&self) -> ResourceName {
        ResourceName {
            namespace: self.metadata.namespace.shared().clone(),
            name: self.metadata.name.shared().clone(),
        }
    }

    /// Which resource it is.
    pub fn id(&self) -> ResourceId {
        ResourceId {
            kind: self.kind(),
            name: self.name(),
        }
    }

    /// Its key in the store.
    pub fn key(&self) -> String {
        self.id().key()
    }

    /// The form in which the store keeps it: fields in a fixed order, defaults left out, units in
    /// their largest whole form. Resources that say the same have the same.
    pub fn canonical_json(&self) -> Vec<u8> {
        serde_json::to_vec(&self.stored()).expect("every field has a JSON form")
    }

    /// This Secret with the private key that `held` has, if both have the same certificate: there is one
    /// key to it. What else it may be stays as it is.
    #[must_use]
    pub fn with_key_of(mut self, stored: &Self) -> Self {
        if let (Spec::Secret(own), Spec::Secret(held)) = (&mut self.spec, &stored.spec)
            && own.private_key.is_some()
            && held.private_key.is_some()
            && own.certificate_chain == held.certificate_chain
        {
            own.private_key.clone_from(&held.private_key);
        }
        self
    }

    /// The canonical form as people may see it: without a private key that is not sealed.
    pub fn redacted_json(&self) -> Vec<u8> {
        let Spec::Secret(spec) = &self.spec else {
            return self.canonical_json();
        };
        let spec = SecretSpec {
            private_key: spec.private_key.as_ref().map(PrivateKey::redacted),
            ..spec.clone()
        };
        let shown = Self {
            spec: Spec::Secret(spec),
            ..self.clone()
        };
        shown.canonical_json()
    }

    /// The canonical form as YAML, for people to edit and apply.
    pub fn to_yaml(&self) -> String {
        // By way of JSON's types: texts that YAML would read as something else get quotes.
        let value = serde_json::to_value(self.stored()).expect("every field has a JSON form");
        serde_saphyr::to_string(&value).expect("what has a JSON form has a YAML form")
    }

    fn stored(&self) -> Stored<'_> {
        Stored {
            schema: SCHEMA,
            kind: self.kind(),
            metadata: &self.metadata,
            spec: &self.spec,
        }
    }

    pub(crate) fn namespace(&self) -> &Arc<str> {
        self.metadata.namespace.shared()
    }
}

pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
