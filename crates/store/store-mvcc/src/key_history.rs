//! The versions that key policies keep, independently of the store's revisions and their compaction.
//!
//! A key gets a list of versions at its first change within a *scope*. The list starts with the state
//! before that change, and ends with the current one. So a key without a list has not changed since
//! its scope's start, and a new policy copies nothing. A put of the same value and lease adds no
//! version.

mod retention;
pub(crate) mod shrinking;
mod storage;

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use imbl::OrdMap;
use model::is_application_key;

use crate::changes::KeyEvent;
use crate::command::keys::Moment;
use crate::command::{Command, Op};
use crate::key_policy::KeyPolicy;
use crate::key_range::KeyRange;
use crate::legacy::Rules;
use crate::prefixes::prefixes_of;
use crate::stored::SharedKeyValue;

/// The memory accounted to a version besides its key, value, author and message.
const VERSION_OVERHEAD: usize = 160;

/// One key's versions, oldest first. Never empty.
type Versions = Arc<Vec<Arc<KeyVersion>>>;

/// The history of all keys under a policy. Cloning takes constant time.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct KeyHistory {
    /// Ordered by prefix.
    scopes: Arc<Vec<HistoryScope>>,
    keys: OrdMap<Bytes, Versions>,
    last_number: u64,
    bytes: u64,
}

/// A prefix whose changes are recorded. A key belongs to the scope with the longest prefix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HistoryScope {
    /// The prefix of a policy, which may have been deleted since, or of a split.
    pub prefix: Bytes,
    /// How many earlier versions each key keeps.
    pub versions: u64,
    /// Every key that has changed after this has a list of versions.
    pub start: Moment,
    /// When it lost its policy. It keeps its versions for a while, in case that was a mistake.
    pub retired_at_ms: Option<u64>,
}

/// The state of a key from one change to the next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyVersion {
    /// Unique, from 1, and rising within a key.
    pub number: u64,
    /// Revision 0 marks a key that has been absent since the scope's start.
    pub since: Moment,
    /// Who made the change, if known.
    pub author: Option<Arc<str>>,
    /// The reason that the author gave.
    pub message: Option<Arc<str>>,
    /// The state.
    pub content: Content,
}

/// What a key held.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Content {
    /// A value without a lease.
    Value(Bytes),
    /// Nothing.
    Absent,
    /// A value with a lease, or nothing after that.
    Leased,
    /// A value that an administrator has erased.
    Erased,
    /// Any number of versions that were dropped.
    Unknown,
}

impl HistoryScope {
    /// A *split* is a part of a policy's prefix that has lost versions for space, and so has a later
    /// start. It is stored as retired at time 0, which 0.5 handles correctly too.
    fn split(&self, prefix: Bytes) -> Self {
        Self {
            prefix,
            retired_at_ms: Some(0),
            ..self.clone()
        }
    }

    fn is_split(&self) -> bool {
        self.retired_at_ms == Some(0)
    }
}

impl Content {
    /// The content of a version in the store.
    pub fn of(kv: Option<&SharedKeyValue>) -> Self {
        match kv.filter(|kv| !kv.is_tombstone()) {
            None => Self::Absent,
            Some(kv) if kv.lease != 0 => Self::Leased,
            Some(kv) => Self::Value(kv.shared_value()),
        }
    }

    /// The value, if there is one.
    pub fn value(&self) -> Option<&Bytes> {
        match self {
            Self::Value(value) => Some(value),
            _ => None,
        }
    }
}

impl KeyVersion {
    /// Whether this stands for a period, and not for one change.
    pub(crate) fn is_placeholder(&self) -> bool {
        self.since.revision == 0 || self.content == Content::Unknown
    }

    fn bytes(&self, key: &[u8]) -> u64 {
        let value = self.content.value().map_or(0, Bytes::len);
        let [author, message] =
            [&self.author, &self.message].map(|text| text.as_deref().map_or(0, str::len));
        (VERSION_OVERHEAD + key.len() + value + author + message) as u64
    }

    /// Returns the bytes that this frees.
    fn replace_content(self: &mut Arc<Self>, content: Content) -> u64 {
        let old = std::mem::replace(&mut Arc::make_mut(self).content, content);
        old.value().map_or(0, Bytes::len) as u64
    }
}

impl KeyHistory {
    /// The recorded prefixes.
    pub fn scopes(&self) -> &[HistoryScope] {
        &self.scopes
    }

    /// The moment from which every changed key in `range` is known, if one scope covers the range.
    pub fn start(&self, range: &KeyRange) -> Option<Moment> {
        let covers = |scope: &&HistoryScope| {
            KeyRange::prefix(scope.prefix.clone())
                .intersection(range)
                .as_ref()
                == Some(range)
        };
        let outer = self.scopes.iter().rfind(covers)?;
        let within = |scope: &&HistoryScope| {
            scope.prefix.starts_with(&outer.prefix) && range.intersects_prefix(&scope.prefix)
        };
        self.scopes
            .iter()
            .filter(within)
            .map(|scope| scope.start)
            .max()
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The scope that records `key`.
    pub fn scope_of(&self, key: &[u8]) -> Option<&HistoryScope> {
        self.scopes_of(key).next()
    }

    /// The scope of `key`, or the one that it was split from.
    fn owner_of(&self, key: &[u8]) -> Option<&HistoryScope> {
        self.scopes_of(key)
            .reduce(|inner, outer| if inner.is_split() { outer } else { inner })
    }

    /// The scopes that contain `key`, innermost first.
    fn scopes_of(&self, key: &[u8]) -> impl Iterator<Item = &HistoryScope> {
        prefixes_of(&self.scopes, key, |it| &it.prefix).map(|index| &self.scopes[index])
    }

    /// Whether `command` could change a key in a scope, in any branch.
    pub fn covers(&self, command: &Command) -> bool {
        match command {
            Command::Put(put) => self.scope_of(&put.key).is_some(),
            Command::Delete(delete) => self.intersects(&delete.range),
            Command::Txn(txn) => txn.ops().any(|op| self.covers_op(op)),
            _ => false,
        }
    }

    fn covers_op(&self, op: &Op) -> bool {
        match op {
            Op::Put(put) => self.scope_of(&put.key).is_some(),
            Op::Delete(delete) => self.intersects(&delete.range),
            Op::Txn(txn) => txn.ops().any(|op| self.covers_op(op)),
            Op::Range(_) => false,
        }
    }

    fn intersects(&self, range: &KeyRange) -> bool {
        let next = self.scopes.partition_point(|it| it.prefix < range.start());
        let mut nearest = (self.scope_of(range.start()).into_iter()).chain(self.scopes.get(next));
        nearest.any(|scope| range.intersects_prefix(&scope.prefix))
    }

    /// Whether the history covers the revision of `kv`, and has no version for it.
    pub(crate) fn omits(&self, kv: &SharedKeyValue) -> bool {
        let revision = kv.mod_revision;
        match self.keys.get(kv.key()) {
            Some(versions) => (versions.iter().rfind(|it| it.since.revision <= revision))
                .is_some_and(|it| it.since.revision < revision),
            None => (self.scope_of(kv.key())).is_some_and(|it| it.start.revision < revision),
        }
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<&Versions> {
        self.keys.get(key)
    }

    pub(crate) fn range(&self, range: KeyRange) -> impl Iterator<Item = (&Bytes, &Versions)> {
        let bounds = (Bound::Included(range.start().clone()), Bound::Unbounded);
        self.keys
            .range::<_, Bytes>(bounds)
            .take_while(move |(key, _)| range.contains(key))
    }

    /// Adds the scopes of new policies, and retires those whose policy is gone.
    pub(crate) fn follow(&mut self, policies: &[KeyPolicy], now: Moment) {
        let mut scopes = self.scopes.to_vec();
        for KeyPolicy { prefix, .. } in policies.iter().filter(|it| it.versions.is_some()) {
            if let Err(index) = scopes.binary_search_by_key(&prefix, |scope| &scope.prefix) {
                let start = self.scope_of(prefix).map_or(now, |outer| outer.start);
                scopes.insert(
                    index,
                    HistoryScope {
                        prefix: prefix.clone(),
                        versions: 0,
                        start,
                        retired_at_ms: None,
                    },
                );
            }
        }
        for scope in &mut scopes {
            let policy = KeyPolicy::for_history(policies, &scope.prefix);
            let versions = policy.and_then(|it| it.versions).unwrap_or(0);
            (scope.versions, scope.retired_at_ms) =
                match policy.is_some_and(|it| it.prefix == scope.prefix) {
                    true => (versions, None),
                    false => (
                        versions.max(scope.versions),
                        scope.retired_at_ms.or(Some(now.time_ms)),
                    ),
                };
        }
        self.scopes = Arc::new(scopes);
    }

    /// Records an event, if its key is in a scope.
    pub(crate) fn record(
        &mut self,
        event: &KeyEvent,
        since: Moment,
        author: Option<&Arc<str>>,
        message: Option<&Arc<str>>,
        rules: Rules,
    ) {
        let key = event.kv.key();
        let Some(scope) = self.scope_of(key) else {
            return;
        };
        let (mut limit, mut changed_by) = (scope.versions, i64::MAX);
        if rules.evicts {
            if event.prev.as_ref().is_some_and(|it| event.kv.repeats(it)) {
                return;
            }
            limit = self.owner_of(key).map_or(limit, |owner| owner.versions);
            // A later revision of a key without a list has only repeated its value.
            changed_by = scope.start.revision;
        }
        let previous = event.prev.as_ref().filter(|kv| kv.lease == 0);
        let content = Content::of(Some(&event.kv));
        if !is_application_key(key) || previous.is_none() && content.value().is_none() {
            return;
        }
        let mut numbered = |since: Moment, author, content| {
            self.last_number += 1;
            let version = KeyVersion {
                number: self.last_number,
                since,
                author,
                message: message
                    .filter(|_| since.revision == event.kv.mod_revision)
                    .cloned(),
                content,
            };
            self.bytes += version.bytes(key);
            Arc::new(version)
        };
        if let Some(versions) = self.keys.get_mut(key) {
            let newest = numbered(since, author.cloned(), content);
            // An earlier image nearly always shares the list, so it is copied in any case.
            let mut list = Vec::from_iter(versions.iter().cloned().chain([newest]));
            self.bytes -= drop_excess(key, &mut list, limit);
            *versions = Arc::new(list);
        } else {
            let revision = previous.map_or(0, |kv| kv.mod_revision.min(changed_by));
            let first = numbered(
                Moment {
                    revision,
                    time_ms: 0,
                },
                None,
                Content::of(previous),
            );
            let list = vec![first, numbered(since, author.cloned(), content)];
            self.keys
                .insert(Bytes::copy_from_slice(key), Arc::new(list));
        }
    }
}

/// Replaces all but `limit` earlier versions by one placeholder, and returns the freed bytes.
fn drop_excess(key: &[u8], list: &mut Vec<Arc<KeyVersion>>, limit: u64) -> u64 {
    // It stays known that a key did not exist before it was created.
    let first = usize::from(list[0].since.revision == 0);
    let kept = (list.len() - 1).saturating_sub(usize::try_from(limit).unwrap_or(usize::MAX));
    if kept <= first {
        return 0;
    }
    let freed: u64 = list
        .drain(first + 1..kept)
        .map(|version| version.bytes(key))
        .sum();
    match list[first].content {
        Content::Unknown => freed,
        _ => freed + list[first].replace_content(Content::Unknown),
    }
}
