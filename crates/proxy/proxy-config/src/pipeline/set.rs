//! A snapshot of the config resources in the store: a persistent map that is cheap to clone and
//! compare.
//!
//! The set is not linked, so it may be inconsistent or hold invalid values.

use std::borrow::Borrow;
use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use proxy_syntax::Diagnostic;

use crate::kind::cluster::implicit::implicit_cluster;
use crate::kind::resource::{Resource, ResourceId};
use crate::kind::{Kind, Spec};
use crate::pipeline::parse::parse_value;
use crate::policy::default_authorization::DefaultAuthorizationSpec;
use crate::value::name::ResourceName;

/// One change of a key.
#[derive(Debug, Clone, Copy)]
pub struct Change<'a> {
    /// The key.
    pub key: &'a [u8],
    /// The new value; `None`: the key is deleted.
    pub value: Option<&'a [u8]>,
    /// The store revision of the change; 0 if it is not committed yet.
    pub mod_revision: i64,
}

/// A set of resources. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct ConfigSet {
    entries: OrdMap<ResourceId, StoredEntry>,
    /// Keys that are not valid resource keys, with their diagnostics.
    invalid_keys: OrdMap<Arc<str>, Arc<[Diagnostic]>>,
}

/// What one key holds.
#[derive(Debug, Clone)]
pub(crate) struct StoredEntry {
    pub(crate) content: Result<Arc<Resource>, Arc<[Diagnostic]>>,
    mod_revision: i64,
}

impl PartialEq for StoredEntry {
    /// Compares the content. This is a pointer comparison if both share it.
    fn eq(&self, other: &Self) -> bool {
        self.content == other.content
    }
}

impl ConfigSet {
    /// Builds a set from keys, values and mod revisions.
    pub fn from_pairs<K: AsRef<[u8]>, V: AsRef<[u8]>>(
        pairs: impl IntoIterator<Item = (K, V, i64)>,
    ) -> Self {
        Self::default().replaced(pairs)
    }

    /// Like [`from_pairs`](Self::from_pairs), but shares unchanged resources with this set.
    #[must_use]
    pub fn replaced<K: AsRef<[u8]>, V: AsRef<[u8]>>(
        &self,
        pairs: impl IntoIterator<Item = (K, V, i64)>,
    ) -> Self {
        let mut set = Self::default();
        for (key, value, mod_revision) in pairs {
            let change = Change {
                key: key.as_ref(),
                value: Some(value.as_ref()),
                mod_revision,
            };
            set.change(change, self);
        }
        set
    }

    /// Applies the changes in order.
    pub fn apply<'a>(&mut self, changes: impl IntoIterator<Item = Change<'a>>) {
        self.apply_reusing(changes, &Self::default());
    }

    /// Like [`apply`](Self::apply), but shares any equal resources with `known`.
    pub fn apply_reusing<'a>(
        &mut self,
        changes: impl IntoIterator<Item = Change<'a>>,
        known: &Self,
    ) {
        let changes = changes.into_iter();
        changes.for_each(|change| self.change(change, known));
    }

    fn change(&mut self, change: Change<'_>, known: &Self) {
        let key = String::from_utf8_lossy(change.key);
        let id = ResourceId::from_key(&key);
        let Some(value) = change.value else {
            match id {
                Some(id) => drop(self.entries.remove(&id)),
                None => drop(self.invalid_keys.remove::<str>(key.borrow())),
            }
            return;
        };
        // Serializing a resource takes a fraction of the time to parse it.
        let expected = id.as_ref().and_then(|id| known.resource(id));
        let content = match expected.filter(|it| it.canonical_json() == value) {
            Some(expected) => Ok(Arc::clone(expected)),
            None => parse_value(&key, value).map(Arc::new),
        };
        match (id, content) {
            (Some(id), content) => {
                // Reuse the `Arc` of an equal resource, so that later comparisons are cheap.
                let content = content.map_err(Into::into).map(|new| {
                    let known = [self.resource(&id), known.resource(&id)];
                    let same = known.into_iter().flatten().find(|known| **known == new);
                    same.cloned().unwrap_or(new)
                });
                let mod_revision = change.mod_revision;
                self.entries.insert(
                    id,
                    StoredEntry {
                        content,
                        mod_revision,
                    },
                );
            }
            (None, content) => {
                let errors = content.err().unwrap_or_default();
                self.invalid_keys.insert(key.as_ref().into(), errors.into());
            }
        }
    }

    /// Copies the entry for `id` from `from`, or removes it if `from` has none.
    pub(crate) fn adopt(&mut self, id: &ResourceId, from: &Self) {
        match from.entries.get(id) {
            Some(entry) => drop(self.entries.insert(id.clone(), entry.clone())),
            None => drop(self.entries.remove(id)),
        }
    }

    /// Inserts a resource, as a write to the store would.
    pub fn insert(&mut self, resource: Resource) {
        let resource = Arc::new(resource);
        let id = resource.id();
        let content = Ok(self
            .resource(&id)
            .filter(|known| ***known == *resource)
            .cloned()
            .unwrap_or(resource));
        self.entries.insert(
            id,
            StoredEntry {
                content,
                mod_revision: 0,
            },
        );
    }

    /// Like [`insert`](Self::insert), but keeps the store revision of the resource.
    pub(crate) fn replace(&mut self, resource: Resource) {
        let id = resource.id();
        let mod_revision = self.mod_revision(&id).unwrap_or(0);
        self.insert(resource);
        if let Some(entry) = self.entries.get_mut(&id) {
            entry.mod_revision = mod_revision;
        }
    }

    /// Removes a resource, and returns whether it existed.
    pub fn remove(&mut self, id: &ResourceId) -> bool {
        self.entries.remove(id).is_some()
    }

    /// The resource; `None` if it is absent or invalid.
    pub fn resource(&self, id: &ResourceId) -> Option<&Arc<Resource>> {
        self.entries.get(id)?.content.as_ref().ok()
    }

    /// What a reference to `id` leads to: a resource of this set, or an implicit cluster.
    pub(crate) fn resolve(&self, id: &ResourceId) -> Option<Arc<Resource>> {
        let stored = self.resource(id).cloned();
        stored.or_else(|| implicit_cluster(id).map(Arc::new))
    }

    /// The store revision that last modified the resource.
    pub fn mod_revision(&self, id: &ResourceId) -> Option<i64> {
        self.entries.get(id).map(|entry| entry.mod_revision)
    }

    /// The valid resources, ordered by kind, namespace and name.
    pub fn resources(&self) -> impl Iterator<Item = &Arc<Resource>> {
        self.entries
            .values()
            .filter_map(|entry| entry.content.as_ref().ok())
    }

    /// The valid resources of one kind. The cost does not depend on those of other kinds.
    pub fn of_kind(&self, kind: Kind) -> impl Iterator<Item = &Arc<Resource>> {
        let name = ResourceName {
            namespace: "".into(),
            name: "".into(),
        };
        let entries = self.entries.range(ResourceId { kind, name }..);
        entries
            .take_while(move |(id, _)| id.kind == kind)
            .filter_map(|(_, entry)| entry.content.as_ref().ok())
    }

    /// Whether there is a valid Service.
    pub fn has_services(&self) -> bool {
        self.of_kind(Kind::Service).next().is_some()
    }

    /// Whether an Authorization covers the Service.
    pub fn is_covered(&self, service: &ResourceId) -> bool {
        self.of_kind(Kind::Authorization).any(|resource| {
            *resource.namespace() == service.name.namespace
                && matches!(&resource.spec, Spec::Authorization(spec)
                    if spec.service.as_ref().is_none_or(|name| name.as_str() == &*service.name.name))
        })
    }

    /// What the Defaults specify for a Service without an Authorization.
    pub fn default_authorization(&self) -> DefaultAuthorizationSpec {
        match self.of_kind(Kind::Defaults).next().map(|it| &it.spec) {
            Some(Spec::Defaults(spec)) => spec.authorization.unwrap_or_default(),
            _ => DefaultAuthorizationSpec::default(),
        }
    }

    /// The number of keys.
    pub fn len(&self) -> usize {
        self.entries.len() + self.invalid_keys.len()
    }

    /// Whether there are no keys.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(crate) fn entry(&self, id: &ResourceId) -> Option<&StoredEntry> {
        self.entries.get(id)
    }

    /// The diagnostics of keys that are not valid resource keys.
    pub(crate) fn invalid_key_errors(&self) -> impl Iterator<Item = &Diagnostic> {
        self.invalid_keys.values().flat_map(|errors| errors.iter())
    }

    /// The resources that differ from `older`. If one set was derived from the other, the cost is
    /// proportional to the difference.
    pub fn changed_since<'a>(&'a self, older: &'a Self) -> impl Iterator<Item = ResourceId> + 'a {
        changed(&older.entries, &self.entries)
    }

    /// Whether both sets have the same content.
    pub(crate) fn is_same_as(&self, other: &Self) -> bool {
        self.changed_since(other).next().is_none()
            && changed(&other.invalid_keys, &self.invalid_keys)
                .next()
                .is_none()
    }
}

impl FromIterator<Resource> for ConfigSet {
    fn from_iter<I: IntoIterator<Item = Resource>>(resources: I) -> Self {
        let mut set = Self::default();
        resources
            .into_iter()
            .for_each(|resource| set.insert(resource));
        set
    }
}

/// The keys whose values differ between two maps.
pub(crate) fn changed<'a, K: Ord + Clone, V: PartialEq>(
    older: &'a OrdMap<K, V>,
    newer: &'a OrdMap<K, V>,
) -> impl Iterator<Item = K> + 'a {
    older.diff(newer).map(|item| match item {
        DiffItem::Add(key, _)
        | DiffItem::Remove(key, _)
        | DiffItem::Update { new: (key, _), .. } => key.clone(),
    })
}
