//! Encoded xDS resources, and sets of them.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use sha2::{Digest, Sha256};

/// A type of xDS resource. The order is the one in which additions are sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ResourceType {
    /// CDS.
    Cluster,
    /// EDS.
    Endpoints,
    /// SDS.
    Secret,
    /// LDS.
    Listener,
    /// RDS.
    Route,
}

impl ResourceType {
    /// All types, in order. `kind as usize` is the index.
    pub const ALL: [Self; 5] = [
        Self::Cluster,
        Self::Endpoints,
        Self::Secret,
        Self::Listener,
        Self::Route,
    ];

    /// The type URL in discovery requests and responses.
    pub fn type_url(self) -> &'static str {
        match self {
            Self::Cluster => "type.googleapis.com/envoy.config.cluster.v3.Cluster",
            Self::Endpoints => "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment",
            Self::Secret => "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.Secret",
            Self::Listener => "type.googleapis.com/envoy.config.listener.v3.Listener",
            Self::Route => "type.googleapis.com/envoy.config.route.v3.RouteConfiguration",
        }
    }

    /// The type with this URL, if Skein serves it.
    pub fn from_type_url(url: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.type_url() == url)
    }

    /// The name in logs, metrics and `status`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Cluster => "cluster",
            Self::Endpoints => "endpoints",
            Self::Secret => "secret",
            Self::Listener => "listener",
            Self::Route => "route",
        }
    }
}

impl fmt::Display for ResourceType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// A resource that another one needs.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Reference {
    /// Its type.
    pub kind: ResourceType,
    /// Its name.
    pub name: Arc<str>,
}

/// One resource, ready to send.
#[derive(Clone, PartialEq, Eq)]
pub struct Resource {
    /// The type.
    pub kind: ResourceType,
    /// The name, unique for the type.
    pub name: Arc<str>,
    /// A hash of `bytes`, which is the same on every node.
    pub version: u64,
    /// The protobuf message: the `value` of an `Any`.
    pub bytes: Bytes,
    /// The resources that it names, sorted and without duplicates.
    pub references: Box<[Reference]>,
}

impl Resource {
    /// Creates a resource from its encoded message.
    pub fn new(
        kind: ResourceType,
        name: impl Into<Arc<str>>,
        bytes: Bytes,
        references: impl IntoIterator<Item = Reference>,
    ) -> Self {
        let mut references: Vec<_> = references.into_iter().collect();
        references.sort();
        references.dedup();
        Self {
            kind,
            name: name.into(),
            version: content_hash(&bytes),
            bytes,
            references: references.into(),
        }
    }
}

/// Omits the content, which may hold a private key.
impl fmt::Debug for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {:016x}", self.kind, self.name, self.version)
    }
}

pub(crate) fn content_hash(bytes: &[u8]) -> u64 {
    let digest = Sha256::digest(bytes);
    let first = digest.iter().take(size_of::<u64>());
    first.fold(0, |hash, byte| hash << 8 | u64::from(*byte))
}

/// Resources by type and name. A clone takes constant time and shares its content.
#[derive(Debug, Clone, Default)]
pub struct Resources {
    by_type: [OrdMap<Arc<str>, Arc<Resource>>; ResourceType::ALL.len()],
    versions: [u64; ResourceType::ALL.len()],
}

impl Resources {
    /// The resource with this type and name.
    pub fn get(&self, kind: ResourceType, name: &str) -> Option<&Arc<Resource>> {
        self.by_type[kind as usize].get(name)
    }

    /// The resources of a type, ordered by name.
    pub fn of_type(&self, kind: ResourceType) -> impl ExactSizeIterator<Item = &Arc<Resource>> {
        self.by_type[kind as usize].values()
    }

    /// A hash of all resources of a type, which is the same on every node.
    pub fn version(&self, kind: ResourceType) -> u64 {
        self.versions[kind as usize]
    }

    /// Adds or replaces a resource. Returns whether that changed anything.
    pub fn insert(&mut self, resource: impl Into<Arc<Resource>>) -> bool {
        let resource = resource.into();
        let current = self.get(resource.kind, &resource.name);
        if current.is_some_and(|current| current.version == resource.version) {
            return false;
        }
        let index = resource.kind as usize;
        self.versions[index] ^= resource.version;
        if let Some(old) = self.by_type[index].insert(resource.name.clone(), resource) {
            self.versions[index] ^= old.version;
        }
        true
    }

    /// Removes a resource. Returns whether it existed.
    pub fn remove(&mut self, kind: ResourceType, name: &str) -> bool {
        let old = self.by_type[kind as usize].remove(name);
        if let Some(old) = &old {
            self.versions[kind as usize] ^= old.version;
        }
        old.is_some()
    }

    /// The names of the resources of a type that were added, changed or removed. If one set was
    /// derived from the other, the cost is proportional to the difference.
    pub fn changed_since<'a>(
        &'a self,
        older: &'a Self,
        kind: ResourceType,
    ) -> impl Iterator<Item = &'a Arc<str>> + 'a {
        let changes = older.by_type[kind as usize].diff(&self.by_type[kind as usize]);
        changes.map(|change| match change {
            DiffItem::Add(name, _) | DiffItem::Remove(name, _) => name,
            DiffItem::Update { new: (name, _), .. } => name,
        })
    }
}

impl FromIterator<Resource> for Resources {
    fn from_iter<I: IntoIterator<Item = Resource>>(resources: I) -> Self {
        let mut set = Self::default();
        for resource in resources {
            set.insert(resource);
        }
        set
    }
}
