//! The names that a client subscribes to, for one resource type.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use xds_resources::ResourceType;

use crate::message::{Names, SessionError};

/// The memory for the names of one type: about 100,000 names. At the limit, the stream ends.
const NAME_BYTES_MAX: usize = 16 << 20;
/// What a name costs beyond its text.
const NAME_OVERHEAD_BYTES: usize = 128;
const WILDCARD: &str = "*";

pub(super) struct Interest {
    kind: ResourceType,
    names: BTreeSet<Arc<str>>,
    bytes: usize,
    is_wildcard: bool,
    /// Until a client names a resource, an empty list subscribes to everything.
    is_legacy: bool,
    /// A hash of the last full list. Every state-of-the-world ACK repeats the list.
    list_hash: Option<u64>,
}

/// The effect of a request.
#[derive(Default)]
pub(super) struct InterestChange {
    pub(super) added: Vec<Arc<str>>,
    pub(super) removed: Vec<Arc<str>>,
    pub(super) is_wildcard_changed: bool,
}

impl Interest {
    pub(super) fn new(kind: ResourceType) -> Self {
        Self {
            kind,
            names: BTreeSet::new(),
            bytes: 0,
            is_wildcard: false,
            is_legacy: true,
            list_hash: None,
        }
    }

    pub(super) fn is_wildcard(&self) -> bool {
        self.is_wildcard
    }

    pub(super) fn is_empty(&self) -> bool {
        !self.is_wildcard && self.names.is_empty()
    }

    pub(super) fn covers(&self, name: &str) -> bool {
        self.is_wildcard || self.names.contains(name)
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &Arc<str>> {
        self.names.iter()
    }

    pub(super) fn update(&mut self, names: &Names) -> Result<InterestChange, SessionError> {
        let was_wildcard = self.is_wildcard;
        let mut change = InterestChange::default();
        match names {
            Names::All(list) => self.replace(list, &mut change),
            Names::Changes {
                subscribe,
                unsubscribe,
            } => self.edit(subscribe, unsubscribe, &mut change),
        }
        self.is_wildcard &= has_wildcard(self.kind);
        change.is_wildcard_changed = self.is_wildcard != was_wildcard;
        if self.bytes > NAME_BYTES_MAX {
            return Err(SessionError::TooManyNames(self.kind));
        }
        Ok(change)
    }

    fn replace(&mut self, list: &[String], change: &mut InterestChange) {
        let mut hasher = DefaultHasher::new();
        list.hash(&mut hasher);
        if self.list_hash.replace(hasher.finish()) == Some(hasher.finish()) {
            return;
        }
        let mut wanted: BTreeSet<&str> = list.iter().map(String::as_str).collect();
        self.is_legacy &= wanted.is_empty();
        self.is_wildcard = wanted.remove(WILDCARD) || self.is_legacy;
        let unwanted = self.names.iter().filter(|name| !wanted.contains(&***name));
        for name in unwanted.cloned().collect::<Vec<_>>() {
            self.remove(&name, change);
        }
        for name in wanted {
            if !self.names.contains(name) {
                self.add(name, change);
            }
        }
    }

    fn edit(&mut self, subscribe: &[String], unsubscribe: &[String], change: &mut InterestChange) {
        if std::mem::take(&mut self.is_legacy) && subscribe.is_empty() {
            self.is_wildcard = true;
        }
        for name in unsubscribe {
            match name.as_str() {
                WILDCARD => self.is_wildcard = false,
                name => self.remove(name, change),
            }
        }
        // A repeated subscription counts as new: the client may have dropped the resource.
        for name in subscribe {
            match name.as_str() {
                WILDCARD => self.is_wildcard = true,
                name => self.add(name, change),
            }
        }
    }

    fn add(&mut self, name: &str, change: &mut InterestChange) {
        let name = Arc::<str>::from(name);
        if self.names.insert(name.clone()) {
            self.bytes += name.len() + NAME_OVERHEAD_BYTES;
        }
        change.added.push(name);
    }

    fn remove(&mut self, name: &str, change: &mut InterestChange) {
        if let Some(name) = self.names.take(name) {
            self.bytes -= name.len() + NAME_OVERHEAD_BYTES;
            change.removed.push(name);
        }
    }
}

/// Whether a client can subscribe to all resources of a type. For these types, a
/// state-of-the-world response also lists all resources.
pub(super) fn has_wildcard(kind: ResourceType) -> bool {
    matches!(kind, ResourceType::Cluster | ResourceType::Listener)
}
