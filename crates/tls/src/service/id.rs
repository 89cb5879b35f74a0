//! The SPIFFE ids of services and of the edge.

use std::fmt;
use std::sync::Arc;

/// The identity of one side of a service call, within a trust domain.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ServiceId {
    /// `spiffe://DOMAIN/ns/NAMESPACE/service/NAME`.
    Service {
        /// The Service's namespace.
        namespace: Arc<str>,
        /// The Service's name.
        name: Arc<str>,
    },
    /// `spiffe://DOMAIN/edge`: a listener that routes to a Service.
    Edge,
    /// `spiffe://DOMAIN/forward`: a server that relays for a login, which it has authorized.
    Forward,
}

impl ServiceId {
    /// The id of a Service.
    pub fn service(namespace: impl Into<Arc<str>>, name: impl Into<Arc<str>>) -> Self {
        Self::Service {
            namespace: namespace.into(),
            name: name.into(),
        }
    }

    /// The SPIFFE id in `trust_domain`.
    pub fn uri(&self, trust_domain: &str) -> String {
        match self {
            Self::Service { namespace, name } => {
                format!("spiffe://{trust_domain}/ns/{namespace}/service/{name}")
            }
            Self::Edge => format!("spiffe://{trust_domain}/edge"),
            Self::Forward => format!("spiffe://{trust_domain}/forward"),
        }
    }

    /// Parses a SPIFFE id of `trust_domain`. Returns `None` for that of a node or a login.
    pub fn from_uri(uri: &str, trust_domain: &str) -> Option<Self> {
        let path = uri.strip_prefix("spiffe://")?.strip_prefix(trust_domain)?;
        if path == "/edge" {
            return Some(Self::Edge);
        }
        if path == "/forward" {
            return Some(Self::Forward);
        }
        let (namespace, name) = path.strip_prefix("/ns/")?.split_once("/service/")?;
        (is_label(namespace) && is_label(name)).then(|| Self::service(namespace, name))
    }
}

/// As in config: `edge`, `NAME` in the default namespace, or `NAMESPACE/NAME`.
impl fmt::Display for ServiceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Service { namespace, name } if &**namespace == "default" => f.write_str(name),
            Self::Service { namespace, name } => write!(f, "{namespace}/{name}"),
            Self::Edge => f.write_str("edge"),
            Self::Forward => f.write_str("skein:forward"),
        }
    }
}

fn is_label(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
    (1..=63).contains(&text.len()) && text.bytes().all(is_allowed)
}
