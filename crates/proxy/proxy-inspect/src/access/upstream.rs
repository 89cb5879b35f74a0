//! What a route leads to.

use std::fmt;
use std::sync::Arc;

use proxy_config::compiled::PortRef;
use proxy_config::resource::Targets;
use proxy_config::{Kind, Reference, ResourceId};

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Upstream {
    /// A path with a trailing slash.
    Directory(String),
    /// A Cluster, or a Service with one of its ports.
    Target(ResourceId, Option<PortRef>),
}

impl Upstream {
    /// The targets that get any traffic.
    pub(super) fn of_targets<'a>(
        targets: &'a Targets,
        namespace: &'a Arc<str>,
    ) -> impl Iterator<Item = Self> + 'a {
        let id = move |kind, reference: &Reference| ResourceId {
            kind,
            name: reference.resolve(namespace),
        };
        let used = targets.iter().filter(|it| it.weight > 0);
        used.flat_map(move |target| {
            let cluster = target.cluster_reference();
            let cluster = cluster.map(|it| Self::Target(id(Kind::Cluster, it), None));
            let service = target.service.as_ref();
            let service =
                service.map(|it| Self::Target(id(Kind::Service, it), target.port.clone()));
            cluster.into_iter().chain(service)
        })
    }

    /// Whether the two are the same, or one is a directory within the other.
    pub(super) fn overlaps(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Directory(a), Self::Directory(b)) => a.starts_with(b) || b.starts_with(a),
            _ => self == other,
        }
    }

    /// Whether the two differ at most in the port of a Service, or in the spelling of loopback.
    pub(super) fn is_same_application(&self, other: &Self) -> bool {
        let (Self::Target(a, _), Self::Target(b, _)) = (self, other) else {
            return false;
        };
        a == b || loopback_port(a).is_some_and(|it| loopback_port(b) == Some(it))
    }
}

/// An implicit cluster's name is its address.
fn loopback_port(id: &ResourceId) -> Option<&str> {
    let (host, port) = id.name.name.rsplit_once(':')?;
    let spellings = ["localhost", "127.0.0.1", "[::1]"];
    spellings
        .iter()
        .any(|it| host.ends_with(it))
        .then_some(port)
}

impl fmt::Display for Upstream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(path) => f.write_str(path),
            Self::Target(id, None) => write!(f, "{id}"),
            Self::Target(id, Some(port)) => write!(f, "{id}:{port}"),
        }
    }
}

/// It is part of an opening's id, which must not depend on the layout of this type.
impl fmt::Debug for Upstream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.to_string())
    }
}
