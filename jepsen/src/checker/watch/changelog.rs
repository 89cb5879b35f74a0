//! The changes at each revision, merged from all watchers and acknowledged writes, and the
//! resulting history of each key.

use std::collections::{BTreeMap, HashMap};

use super::{AcknowledgedWrite, Anomaly, Event, Watcher};

type Value = Option<Vec<u8>>;

/// The changes of every revision that any client observed.
pub(super) struct Changelog<'a> {
    revisions: BTreeMap<i64, BTreeMap<&'a [u8], &'a Value>>,
}

/// The state of a key between two changes.
#[derive(Clone, Copy)]
struct KeyState<'a> {
    /// The revision of its last change; 0 if it never existed.
    since: i64,
    value: Option<&'a Vec<u8>>,
    create_revision: i64,
    version: i64,
}

const NEVER: KeyState<'_> = KeyState {
    since: 0,
    value: None,
    create_revision: 0,
    version: 0,
};

impl<'a> Changelog<'a> {
    /// Merges all observations, which must agree.
    pub(super) fn new(
        watchers: &'a [Watcher],
        writes: &'a [AcknowledgedWrite],
    ) -> Result<Self, Anomaly> {
        let mut revisions: BTreeMap<i64, BTreeMap<&[u8], &Value>> = BTreeMap::new();
        for write in writes.iter().filter(|write| !write.changes.is_empty()) {
            let changes = write
                .changes
                .iter()
                .map(|(key, value)| (key.as_slice(), value));
            if revisions
                .insert(write.revision, changes.collect())
                .is_some()
            {
                let summary = format!(
                    "two writes were acknowledged with revision {}",
                    write.revision
                );
                return Err(Anomaly::new(summary, []));
            }
        }
        let acknowledged: HashMap<i64, usize> = revisions
            .iter()
            .map(|(&revision, changes)| (revision, changes.len()))
            .collect();
        for watcher in watchers {
            for event in events(watcher) {
                let changes = revisions.entry(event.revision).or_default();
                let recorded = *changes.entry(&event.key).or_insert(&event.value);
                let whole = acknowledged.get(&event.revision);
                if *recorded != event.value || whole.is_some_and(|&whole| changes.len() > whole) {
                    let summary = format!(
                        "watchers and writes disagree on revision {}",
                        event.revision
                    );
                    let others = format!("others saw {}", describe_value(recorded.as_ref()));
                    return Err(Anomaly::new(
                        summary,
                        [describe_event(watcher, event), others],
                    ));
                }
            }
        }
        Ok(Self { revisions })
    }

    /// All changes from one revision to another, both included.
    pub(super) fn changes(
        &self,
        first: i64,
        last: i64,
    ) -> impl Iterator<Item = (i64, &'a [u8], Option<&'a Vec<u8>>)> {
        let range = (first <= last).then(|| self.revisions.range(first..=last));
        range
            .into_iter()
            .flatten()
            .flat_map(|(&revision, changes)| {
                changes
                    .iter()
                    .map(move |(&key, value)| (revision, key, value.as_ref()))
            })
    }

    /// Checks each event's previous value, create revision and version, wherever watchers observed
    /// every revision since the key's last change.
    pub(super) fn check_key_history(&self, watchers: &[Watcher]) -> Result<(), Anomaly> {
        let mut past: HashMap<&[u8], KeyState<'_>> = HashMap::new();
        let mut before: HashMap<(i64, &[u8]), KeyState<'_>> = HashMap::new();
        for (revision, key, value) in self.changes(0, i64::MAX) {
            let known = past.entry(key).or_insert(NEVER);
            before.insert((revision, key), *known);
            let created = known.value.is_none();
            *known = KeyState {
                since: revision,
                value,
                create_revision: if created {
                    revision
                } else {
                    known.create_revision
                },
                version: if created { 1 } else { known.version + 1 },
            };
        }
        let covered = covered(watchers);
        for watcher in watchers {
            for event in events(watcher) {
                let past = before[&(event.revision, event.key.as_slice())];
                let whole = covered
                    .iter()
                    .any(|&(first, last)| first <= past.since + 1 && event.revision <= last + 1);
                if let Some(summary) = key_history_error(event, &past).filter(|_| whole) {
                    let before = format!(
                        "it was {} since revision {}",
                        describe_value(past.value),
                        past.since
                    );
                    return Err(Anomaly::new(
                        summary,
                        [describe_event(watcher, event), before],
                    ));
                }
            }
        }
        Ok(())
    }
}

/// Describes how an event contradicts the key's previous state, if it does.
fn key_history_error(event: &Event, past: &KeyState<'_>) -> Option<&'static str> {
    let created = event.create_revision == event.revision;
    let previous = event.previous.as_ref().map(Option::as_ref);
    if previous.is_some_and(|previous| previous != past.value) {
        Some("prev_kv: an event has the wrong previous value")
    } else if event.value.is_none() {
        None
    } else if created != past.value.is_none() {
        Some("is-create: an event confuses a modification with a creation")
    } else if !created && event.create_revision != past.create_revision {
        Some("is-create: an event has the wrong create revision")
    } else if event.version != if created { 1 } else { past.version + 1 } {
        Some("is-create: an event has the wrong version")
    } else {
        None
    }
}

/// The revisions fully observed by unfiltered watchers, as disjoint ranges. Revision 1 is the empty
/// store.
fn covered(watchers: &[Watcher]) -> Vec<(i64, i64)> {
    let unfiltered = watchers
        .iter()
        .filter(|watcher| watcher.filter.put && watcher.filter.delete);
    let sessions = unfiltered.flat_map(|watcher| &watcher.sessions);
    let mut ranges: Vec<_> = sessions.filter_map(super::Session::delivered).collect();
    ranges.push((0, 1));
    ranges.sort_unstable();
    let mut covered: Vec<(i64, i64)> = Vec::new();
    for (first, last) in ranges {
        match covered.last_mut() {
            Some(known) if first <= known.1 + 1 => known.1 = known.1.max(last),
            _ => covered.push((first, last)),
        }
    }
    covered
}

fn events(watcher: &Watcher) -> impl Iterator<Item = &Event> {
    let batches = watcher.sessions.iter().flat_map(|session| &session.batches);
    batches.flat_map(|batch| &batch.events)
}

fn describe_value(value: Option<&Vec<u8>>) -> String {
    match value {
        Some(value) => format!("{:?}", String::from_utf8_lossy(value)),
        None => "no value".to_owned(),
    }
}

fn describe_event(watcher: &Watcher, event: &Event) -> String {
    let Event {
        revision,
        key,
        value,
        create_revision,
        version,
        previous,
    } = event;
    let previous = previous
        .as_ref()
        .map(|previous| describe_value(previous.as_ref()));
    format!(
        "{}: {} became {} at revision {revision} (created at {create_revision}, version {version}, \
         before: {previous:?})",
        watcher.name,
        String::from_utf8_lossy(key),
        describe_value(value.as_ref()),
    )
}
