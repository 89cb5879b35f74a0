//! Watches: every observer sees every change once, whole and in order.
//!
//! Owns the guarantees that etcd's robustness tests check: ordered, unique, reliable, atomic,
//! resumable, bookmarkable, previous values, creations, filters. `truth` holds what all of them
//! and the acknowledged writes say together. Never assumes how often anybody hears.

mod changelog;

use std::collections::HashSet;

use super::Anomaly;
use changelog::Changelog;

/// One watcher with all its sessions. All observers watch the same keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Watcher {
    pub(crate) name: String,
    pub(crate) filter: Filter,
    pub(crate) sessions: Vec<Session>,
}

/// Which events an observer wants to see.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Filter {
    pub(crate) put: bool,
    pub(crate) delete: bool,
}

/// One watch from its creation to its end.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Session {
    /// The first revision that was asked for. A watch from now on has the one after its creation;
    /// 0 is not known, and promises nothing before the first event.
    pub(crate) start_revision: i64,
    /// What came, fragments put together; without the answer to the creation.
    pub(crate) batches: Vec<Batch>,
    /// How far history was compacted, if that ended the watch.
    pub(crate) compacted: Option<i64>,
}

/// One answer. Without events it is a progress notice: all up to its revision was delivered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Batch {
    pub(crate) revision: i64,
    pub(crate) events: Vec<Event>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Event {
    pub(crate) revision: i64,
    pub(crate) key: Vec<u8>,
    /// None: deleted.
    pub(crate) value: Option<Vec<u8>>,
    /// Not looked at when deleted, like `version`.
    pub(crate) create_revision: i64,
    pub(crate) version: i64,
    /// The value before; the outer None: not asked for, or lost to a compaction.
    pub(crate) previous: Option<Option<Vec<u8>>>,
}

/// An acknowledged write with all that it changed among the watched keys. What deleted a key that
/// did not exist changed nothing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AcknowledgedWrite {
    pub(crate) revision: i64,
    pub(crate) changes: Vec<(Vec<u8>, Option<Vec<u8>>)>,
}

impl Filter {
    fn wants(self, value: Option<&Vec<u8>>) -> bool {
        if value.is_some() {
            self.put
        } else {
            self.delete
        }
    }
}

impl Session {
    /// The first revision and the last one of which all was delivered, if anything was.
    fn delivered(&self) -> Option<(i64, i64)> {
        let events = || self.batches.iter().flat_map(|batch| &batch.events);
        let notices = self.batches.iter().filter(|batch| batch.events.is_empty());
        let last = events()
            .map(|event| event.revision)
            .chain(notices.map(|notice| notice.revision))
            .max()?;
        let first = match self.start_revision {
            0 => events().next()?.revision,
            start => start,
        };
        Some((first, last))
    }
}

/// Checks every session against the order of its own events, and all against what all say together.
pub(crate) fn check(watchers: &[Watcher], writes: &[AcknowledgedWrite]) -> Result<(), Anomaly> {
    let sessions = || {
        let of = |watcher: &'_ Watcher| watcher.sessions.len();
        watchers
            .iter()
            .flat_map(move |watcher| (0..of(watcher)).map(move |at| (watcher, at)))
    };
    for (watcher, at) in sessions() {
        let to_anomaly = |what: String| session_anomaly(watcher, at, &what);
        check_order(&watcher.sessions[at]).map_err(to_anomaly)?;
        check_requested(&watcher.sessions[at], watcher.filter).map_err(to_anomaly)?;
    }
    let changelog = Changelog::new(watchers, writes)?;
    for (watcher, at) in sessions() {
        check_complete(&watcher.sessions[at], watcher.filter, &changelog)
            .map_err(|what| session_anomaly(watcher, at, &what))?;
    }
    changelog.check_key_history(watchers)
}

fn session_anomaly(watcher: &Watcher, session: usize, what: &str) -> Anomaly {
    let Session {
        start_revision,
        batches,
        compacted,
    } = &watcher.sessions[session];
    let shown = format!(
        "{}, session {session}, from revision {start_revision}: {} batches, compacted: {compacted:?}",
        watcher.name,
        batches.len()
    );
    Anomaly::new(what, [shown])
}

/// Ordered, unique, atomic, bookmarkable: what a session shows by itself.
fn check_order(session: &Session) -> Result<(), String> {
    let mut seen = HashSet::new();
    let mut last = 0;
    let mut notice = 0;
    for batch in &session.batches {
        if batch.events.is_empty() {
            if batch.revision < last.max(notice) {
                let newest = last.max(notice);
                return Err(format!(
                    "bookmarkable: progress {} after {newest}",
                    batch.revision
                ));
            }
            notice = batch.revision;
        }
        let before = last;
        for Event { revision, key, .. } in &batch.events {
            let key_name = String::from_utf8_lossy(key);
            if !seen.insert((revision, key)) {
                return Err(format!(
                    "unique: {key_name} at revision {revision} came twice"
                ));
            }
            if *revision < last {
                return Err(format!("ordered: revision {revision} came after {last}"));
            }
            if *revision == before {
                return Err(format!("atomic: revision {revision} came in two parts"));
            }
            if *revision <= notice {
                return Err(format!(
                    "bookmarkable: revision {revision} came after progress {notice}"
                ));
            }
            last = *revision;
        }
    }
    Ok(())
}

/// Resumable and filter: nothing that was not asked for; and compaction ends only who needs what
/// it took.
fn check_requested(session: &Session, filter: Filter) -> Result<(), String> {
    for event in session.batches.iter().flat_map(|batch| &batch.events) {
        let Event {
            revision, value, ..
        } = event;
        if *revision < session.start_revision {
            return Err(format!(
                "resumable: revision {revision} is before the start"
            ));
        }
        if !filter.wants(value.as_ref()) {
            return Err(format!(
                "filter: revision {revision} has an event that was filtered out"
            ));
        }
    }
    let next = session
        .delivered()
        .map_or(session.start_revision, |(_, last)| last + 1);
    match session.compacted {
        Some(compacted) if next >= compacted && next > 0 => Err(format!(
            "resumable: refused revision {next} as compacted, but only {compacted} was"
        )),
        _ => Ok(()),
    }
}

/// Reliable: all that happened from the start to the last revision heard of was delivered.
fn check_complete(
    session: &Session,
    filter: Filter,
    changelog: &Changelog<'_>,
) -> Result<(), String> {
    let Some((first, last)) = session.delivered() else {
        return Ok(());
    };
    let events = session.batches.iter().flat_map(|batch| &batch.events);
    let seen: HashSet<_> = events
        .map(|event| (event.revision, event.key.as_slice()))
        .collect();
    for (revision, key, value) in changelog.changes(first, last) {
        if filter.wants(value) && !seen.contains(&(revision, key)) {
            let part = seen.iter().any(|(other, _)| *other == revision);
            let guarantee = if part { "atomic" } else { "reliable" };
            let key = String::from_utf8_lossy(key);
            return Err(format!(
                "{guarantee}: {key} at revision {revision} never came"
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
