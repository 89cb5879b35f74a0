//! The watch checker: every watcher sees every change exactly once, atomically and in order.
//!
//! It checks the same guarantees as etcd's robustness tests: ordered, unique, reliable, atomic,
//! resumable, bookmarkable, previous values, create events and filters. It assumes nothing about
//! delivery times.

mod changelog;

use std::collections::HashSet;

use super::Anomaly;
use changelog::Changelog;

/// One watcher with all its sessions. All watchers watch the same keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Watcher {
    pub(crate) name: String,
    pub(crate) filter: Filter,
    pub(crate) sessions: Vec<Session>,
}

/// The event types that a watcher requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Filter {
    pub(crate) put: bool,
    pub(crate) delete: bool,
}

/// One watch from its creation to its end.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Session {
    /// The first revision requested. For a watch from now on, it is the one after its creation. 0
    /// means unknown, which guarantees nothing before the first event.
    pub(crate) start_revision: i64,
    /// The responses after the creation response, with fragments joined.
    pub(crate) batches: Vec<Batch>,
    /// The compaction revision, if compaction ended the watch.
    pub(crate) compacted: Option<i64>,
}

/// One response. Without events it is a progress notification: everything up to its revision has
/// been delivered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Batch {
    pub(crate) revision: i64,
    pub(crate) events: Vec<Event>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Event {
    pub(crate) revision: i64,
    pub(crate) key: Vec<u8>,
    /// `None` for a delete.
    pub(crate) value: Option<Vec<u8>>,
    /// Ignored for a delete, like `version`.
    pub(crate) create_revision: i64,
    pub(crate) version: i64,
    /// The previous value. The outer `None` means that it was not requested or was compacted.
    pub(crate) previous: Option<Option<Vec<u8>>>,
}

/// An acknowledged write and its changes to the watched keys. Deleting a missing key is not a
/// change.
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
    /// The range of revisions that was fully delivered, if any.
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

/// Checks each session on its own, then against the changelog built from all watchers and writes.
pub(crate) fn check(watchers: &[Watcher], writes: &[AcknowledgedWrite]) -> Result<(), Anomaly> {
    let sessions = || {
        let of = |watcher: &'_ Watcher| watcher.sessions.len();
        watchers
            .iter()
            .flat_map(move |watcher| (0..of(watcher)).map(move |at| (watcher, at)))
    };
    for (watcher, at) in sessions() {
        let to_anomaly = |summary: String| session_anomaly(watcher, at, &summary);
        check_order(&watcher.sessions[at]).map_err(to_anomaly)?;
        check_requested(&watcher.sessions[at], watcher.filter).map_err(to_anomaly)?;
    }
    let changelog = Changelog::new(watchers, writes)?;
    for (watcher, at) in sessions() {
        check_complete(&watcher.sessions[at], watcher.filter, &changelog)
            .map_err(|summary| session_anomaly(watcher, at, &summary))?;
    }
    changelog.check_key_history(watchers)
}

fn session_anomaly(watcher: &Watcher, session: usize, summary: &str) -> Anomaly {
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
    Anomaly::new(summary, [shown])
}

/// Checks the ordered, unique, atomic and bookmarkable guarantees within one session.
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
                    "unique: {key_name} at revision {revision} was delivered twice"
                ));
            }
            if *revision < last {
                return Err(format!(
                    "ordered: revision {revision} was delivered after {last}"
                ));
            }
            if *revision == before {
                return Err(format!(
                    "atomic: revision {revision} was delivered in two parts"
                ));
            }
            if *revision <= notice {
                return Err(format!(
                    "bookmarkable: revision {revision} was delivered after progress {notice}"
                ));
            }
            last = *revision;
        }
    }
    Ok(())
}

/// Checks the resumable and filter guarantees: only requested events are delivered, and compaction
/// ends only watches that need compacted revisions.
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
            "resumable: revision {next} was refused as compacted, but the compaction revision is \
             {compacted}"
        )),
        _ => Ok(()),
    }
}

/// Checks the reliable guarantee: every change in the session's delivered range was delivered.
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
                "{guarantee}: {key} at revision {revision} was never delivered"
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
