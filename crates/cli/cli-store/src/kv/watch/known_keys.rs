//! The keys that `watch --initial` has reported, so that it can catch up without the history.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use store_api::mvccpb::event::EventType;
use store_api::mvccpb::{Event, KeyValue};

/// The [`version`] of each key. The keys are copies, which keep no response in memory.
#[derive(Debug, Default)]
pub(super) struct KnownKeys(BTreeMap<Vec<u8>, (i64, u64)>);

/// The revision and a hash of the value, since a restored store may reuse a revision.
fn version(kv: &KeyValue) -> (i64, u64) {
    let hasher = BuildHasherDefault::<DefaultHasher>::default();
    (kv.mod_revision, hasher.hash_one(&kv.value))
}

impl KnownKeys {
    pub(super) fn record(&mut self, event: &Event) {
        let Some(kv) = &event.kv else { return };
        match event.r#type() {
            EventType::Put => self.0.insert(kv.key.to_vec(), version(kv)),
            EventType::Delete => self.0.remove(&*kv.key),
        };
    }

    /// The events that lead to `current`, which was read at `revision`. They are in revision order,
    /// like those of a watch.
    pub(super) fn events_to(&self, mut current: Vec<KeyValue>, revision: i64) -> Vec<Event> {
        let mut deleted = self.0.clone();
        current.retain(|kv| deleted.remove(&*kv.key) != Some(version(kv)));
        current.sort_by_key(|kv| kv.mod_revision);
        let event = |change: EventType, kv| Event {
            r#type: change.into(),
            kv: Some(kv),
            prev_kv: None,
        };
        let deleted = deleted.into_keys().map(|key| KeyValue {
            key: key.into(),
            mod_revision: revision,
            ..Default::default()
        });
        let puts = current.into_iter().map(|kv| event(EventType::Put, kv));
        let deletes = deleted.map(|kv| event(EventType::Delete, kv));
        puts.chain(deletes).collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_map, vec};
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_events_are_ordered_necessary_and_sufficient(
            states in vec(btree_map(vec(0..6u8, 1), (1..4i64, 0..2u8), 0..5), 1..4),
        ) {
            let mut known = KnownKeys::default();
            for state in states {
                let current = state.iter().map(|(key, (revision, value))| KeyValue {
                    key: key.clone().into(),
                    mod_revision: *revision,
                    value: vec![*value].into(),
                    ..Default::default()
                });
                let expected = current.clone().map(|kv| (kv.key.to_vec(), version(&kv)));
                let events = known.events_to(current.collect(), 4);
                prop_assert!(events.is_sorted_by_key(|it| it.kv.as_ref().unwrap().mod_revision));
                for event in events {
                    let before = known.0.clone();
                    known.record(&event);
                    prop_assert_ne!(&known.0, &before);
                }
                prop_assert_eq!(&known.0, &BTreeMap::from_iter(expected));
            }
        }
    }
}
