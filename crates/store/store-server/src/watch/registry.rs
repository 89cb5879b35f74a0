//! The index from a changed key to its watchers.
//!
//! Watchers of a key or a prefix are found by lookup, so thousands of them add nothing to the cost
//! of an unrelated write. Watchers of other ranges are indexed by the common prefix of their range,
//! and then checked one by one.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap, HashSet, btree_map};
use std::sync::Arc;

use bytes::Bytes;
use store_mvcc::{KeyEvent, KeyRange, RangeEnd};

use super::batch::{BufferedBytes, Encoder, WatchFilter};
use super::mailbox::{Mailbox, Posted, Serial};

/// Bytes of events queued for all streams together; each mailbox also has its own limit. Beyond
/// this, slow watchers are unregistered and catch up from history when their clients read again.
const BUFFERED_BYTES_MAX: usize = 256 << 20;

/// All registered watchers.
#[derive(Debug, Default)]
pub(super) struct Registry {
    groups: HashMap<IndexKey, HashMap<WatchFilter, Group>>,
    /// How many prefixes of each length are watched.
    lengths: BTreeMap<usize, usize>,
    buffered: BufferedBytes,
}

/// The key under which a watcher is indexed.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum IndexKey {
    Key(Bytes),
    /// All keys with this prefix, or a range within them.
    Prefix(Bytes),
}

/// Watchers with the same filter.
#[derive(Debug, Default)]
struct Group {
    subscribers: HashMap<Serial, Subscriber>,
    /// The matching changes of the current dispatch, with their revisions.
    matched: Vec<(i64, KeyEvent)>,
}

/// One watcher, as the hub sees it.
#[derive(Debug, Clone)]
pub(crate) struct Subscriber {
    pub(crate) mailbox: Arc<Mailbox>,
    /// The first revision it has not seen.
    pub(crate) next: i64,
}

impl IndexKey {
    fn of(range: &KeyRange) -> Self {
        let start = range.start();
        match range.end() {
            RangeEnd::Only => Self::Key(start.clone()),
            _ if *range == KeyRange::prefix(start.clone()) => Self::Prefix(start.clone()),
            RangeEnd::Unbounded => Self::Prefix(Bytes::new()),
            // Every key in the range has the common prefix of its bounds.
            RangeEnd::Before(end) => {
                let pairs = start.iter().zip(end);
                let common = pairs.take_while(|(left, right)| left == right).count();
                Self::Prefix(start.slice(..common))
            }
        }
    }
}

impl Registry {
    pub(super) fn register(
        &mut self,
        filter: &WatchFilter,
        serial: Serial,
        subscriber: Subscriber,
    ) {
        let groups = match self.groups.entry(IndexKey::of(&filter.range)) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                if let IndexKey::Prefix(prefix) = new.key() {
                    *self.lengths.entry(prefix.len()).or_default() += 1;
                }
                new.insert(HashMap::new())
            }
        };
        let group = groups.entry(filter.clone()).or_default();
        group.subscribers.insert(serial, subscriber);
    }

    /// Removes a watcher, if it is registered.
    pub(super) fn unregister(&mut self, filter: &WatchFilter, serial: Serial) {
        let index_key = IndexKey::of(&filter.range);
        let Some(groups) = self.groups.get_mut(&index_key) else {
            return;
        };
        let Some(group) = groups.get_mut(filter) else {
            return;
        };
        group.subscribers.remove(&serial);
        if group.subscribers.is_empty() {
            groups.remove(filter);
            self.remove_if_empty(&index_key);
        }
    }

    /// Records a change in every matching group, and adds their index keys to `touched`. Returns
    /// about how many bytes encoding it for all of them will copy.
    pub(super) fn collect(
        &mut self,
        revision: i64,
        changed: &KeyEvent,
        touched: &mut HashSet<IndexKey>,
    ) -> usize {
        if self.groups.is_empty() {
            return 0;
        }
        let prev_bytes = changed.prev.as_ref().map_or(0, |prev| prev.value().len());
        let mut bytes = 0;
        for index_key in index_keys(&self.lengths, &changed.kv.shared_key()) {
            let groups = self.groups.get_mut(&index_key).into_iter().flatten();
            let wanted = groups.filter(|(filter, _)| filter.matches(changed));
            let mut is_wanted = false;
            for (filter, group) in wanted {
                bytes += changed.kv.value().len() + if filter.prev_kv { prev_bytes } else { 0 };
                group.matched.push((revision, changed.clone()));
                is_wanted = true;
            }
            if is_wanted {
                touched.insert(index_key);
            }
        }
        bytes
    }

    /// Posts the changes collected for these revisions. Returns how many streams that woke.
    pub(super) fn deliver(&mut self, first: i64, last: i64, touched: &HashSet<IndexKey>) -> usize {
        let mut woken = 0;
        for index_key in touched {
            if let Some(groups) = self.groups.get_mut(index_key) {
                groups.retain(|filter, group| {
                    woken += group.deliver(filter, first, last, &self.buffered);
                    !group.subscribers.is_empty()
                });
            }
            self.remove_if_empty(index_key);
        }
        woken
    }

    /// Unregisters all watchers, which then catch up from history.
    pub(super) fn send_all_behind(&mut self, first: i64) {
        self.lengths.clear();
        let groups = std::mem::take(&mut self.groups).into_values().flatten();
        for (serial, subscriber) in groups.flat_map(|(_, group)| group.subscribers) {
            subscriber
                .mailbox
                .post_behind(serial, subscriber.next.max(first));
        }
    }

    /// The range of each group, and its number of watchers.
    pub(super) fn ranges(&self) -> Vec<(KeyRange, usize)> {
        (self.groups.values().flatten())
            .map(|(filter, group)| (filter.range.clone(), group.subscribers.len()))
            .collect()
    }

    fn remove_if_empty(&mut self, index_key: &IndexKey) {
        let Entry::Occupied(groups) = self.groups.entry(index_key.clone()) else {
            return;
        };
        if !groups.get().is_empty() {
            return;
        }
        groups.remove();
        if let IndexKey::Prefix(prefix) = index_key
            && let btree_map::Entry::Occupied(mut count) = self.lengths.entry(prefix.len())
        {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }

    /// The number of registered watchers, and of index entries.
    #[cfg(test)]
    pub(super) fn size(&self) -> (usize, usize) {
        let groups = self.groups.values().flatten();
        let watchers = groups.map(|(_, group)| group.subscribers.len()).sum();
        (watchers, self.groups.len() + self.lengths.len())
    }
}

/// The index keys of the watchers that may match `key`: the key itself and one prefix per watched
/// length.
fn index_keys(lengths: &BTreeMap<usize, usize>, key: &Bytes) -> impl Iterator<Item = IndexKey> {
    let lengths = lengths.range(..=key.len());
    let prefixes = lengths.map(|(&length, _)| IndexKey::Prefix(key.slice(..length)));
    prefixes.chain([IndexKey::Key(key.clone())])
}

impl Group {
    /// Encodes the collected changes once and posts them to every subscriber. Returns how many
    /// streams that woke.
    fn deliver(
        &mut self,
        filter: &WatchFilter,
        first: i64,
        last: i64,
        buffered: &BufferedBytes,
    ) -> usize {
        if self.matched.is_empty() {
            return 0;
        }
        let mut encoder = Encoder::from(first);
        let mut batches = Vec::new();
        // Take the allocation too: after a huge revision it is large, in every group.
        for (revision, changed) in std::mem::take(&mut self.matched) {
            batches.extend(encoder.close_full(revision));
            encoder.add(filter, revision, &changed);
        }
        batches.extend(encoder.close(last));
        let mut woken = 0;
        for batch in batches {
            let buffered_bytes = buffered.bytes();
            let is_full = buffered_bytes >= BUFFERED_BYTES_MAX;
            let is_over_hard_limit = buffered_bytes >= 2 * BUFFERED_BYTES_MAX;
            let batch = Arc::new(buffered.count(batch));
            self.subscribers.retain(|serial, subscriber| {
                if subscriber.next > batch.last {
                    // The watcher has seen this batch, or starts at a future revision.
                    return true;
                }
                // Streams that keep up still get the shared batch: from history, each would encode
                // its own copy.
                let must_catch_up =
                    is_over_hard_limit || (is_full && !subscriber.mailbox.is_empty());
                if must_catch_up {
                    let next = subscriber.next.max(batch.first);
                    subscriber.mailbox.post_behind(*serial, next);
                    return false;
                }
                let posted = if subscriber.next <= batch.first {
                    subscriber.mailbox.post(*serial, &batch)
                } else if let Some(rest) = batch.since(subscriber.next) {
                    subscriber.mailbox.post(*serial, &Arc::new(rest))
                } else {
                    Posted::Queued
                };
                woken += usize::from(posted == Posted::First);
                posted != Posted::Behind
            });
        }
        woken
    }
}

#[cfg(test)]
mod tests {
    use store_mvcc::KeyValue;

    use super::super::mailbox::Mail;
    use super::*;

    /// Short keys over a small alphabet that includes 0xff, so that many are prefixes of others.
    fn keys() -> Vec<Bytes> {
        let letters = [b'a', b'b', 0xff];
        let mut keys = vec![Vec::new()];
        for length in 0..3 {
            let longer = keys
                .iter()
                .filter(|key| key.len() == length)
                .flat_map(|key| letters.map(|letter| [&key[..], &[letter]].concat()));
            let longer: Vec<_> = longer.collect();
            keys.extend(longer);
        }
        keys.into_iter().skip(1).map(Bytes::from).collect()
    }

    /// A registry with one watcher of all keys, and a collected change for it.
    fn one_watcher() -> (Registry, Arc<Mailbox>, HashSet<IndexKey>) {
        let mut registry = Registry::default();
        let filter = WatchFilter {
            range: KeyRange::all(),
            puts: true,
            deletes: true,
            prev_kv: false,
        };
        let mailbox = Arc::<Mailbox>::default();
        let subscriber = Subscriber {
            mailbox: mailbox.clone(),
            next: 2,
        };
        registry.register(&filter, Serial(1), subscriber);
        let kv = KeyValue {
            key: "a".into(),
            version: 1,
            ..KeyValue::default()
        };
        let (kv, prev) = (kv.into(), None);
        let changed = KeyEvent { kv, prev };
        let mut touched = HashSet::new();
        for _ in 0..100 {
            registry.collect(2, &changed, &mut touched);
        }
        assert_eq!(touched.len(), 1);
        (registry, mailbox, touched)
    }

    #[test]
    fn a_consumed_batch_frees_its_memory() {
        let (mut registry, mailbox, touched) = one_watcher();
        registry.deliver(2, 2, &touched);
        let mut groups = registry.groups.values().flat_map(HashMap::values);
        assert!(groups.all(|group| group.subscribers.len() == 1 && group.matched.capacity() == 0));
        assert!(registry.buffered.bytes() > 0);
        assert!(matches!(mailbox.take(), Some(Mail::Events(..))));
        assert_eq!(registry.buffered.bytes(), 0);
    }

    #[test]
    fn watchers_fall_back_to_history_above_the_total_buffer_limit() {
        // A stream that keeps up falls back only at twice the limit.
        for (keeps_up, times, gets_it) in [(true, 1, true), (false, 1, false), (true, 2, false)] {
            let (mut registry, mailbox, touched) = one_watcher();
            let _held = registry.buffered.hold(times * BUFFERED_BYTES_MAX);
            if !keeps_up {
                mailbox.post_behind(Serial(7), 1);
            }
            registry.deliver(2, 2, &touched);
            let mail = std::iter::from_fn(|| mailbox.take()).last();
            match mail {
                Some(Mail::Events(Serial(1), _)) if gets_it => {}
                Some(Mail::Behind(Serial(1), 2)) if !gets_it => {}
                _ => panic!("{keeps_up} {times}: {mail:?}"),
            }
            assert_eq!(registry.size().0, usize::from(gets_it));
        }
    }

    #[test]
    fn the_index_finds_every_matching_range_and_no_other_prefix() {
        let keys = keys();
        let prefixes = keys.iter().cloned().map(KeyRange::prefix);
        let ends = [&keys[..], &[Bytes::new(), Bytes::from_static(b"\0")]].concat();
        let others = keys.iter().flat_map(|start| {
            let ends = ends.iter().cloned();
            ends.map(|end| KeyRange::from_etcd(start.clone(), end))
        });
        let lengths = BTreeMap::from([(0, 1), (1, 1), (2, 1), (3, 1)]);
        for range in prefixes.chain(others).chain([KeyRange::all()]) {
            let index_key = IndexKey::of(&range);
            let is_exact =
                *range.end() == RangeEnd::Only || range == KeyRange::prefix(range.start().clone());
            for key in &keys {
                let is_found = index_keys(&lengths, key).any(|found| found == index_key);
                let is_wanted = range.contains(key);
                assert!(is_found || !is_wanted, "{key:?} in {range:?}");
                assert!(
                    is_wanted || !is_found || !is_exact,
                    "{key:?} not in {range:?}"
                );
            }
        }
        let between = KeyRange::from_etcd("k000017".into(), "k000019".into());
        assert_eq!(IndexKey::of(&between), IndexKey::Prefix("k00001".into()));
    }
}
