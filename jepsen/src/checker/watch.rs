//! Watches: every observer sees every change once, whole and in order.
//!
//! Owns the guarantees that etcd's robustness tests check: ordered, unique, reliable, atomic,
//! resumable, bookmarkable, previous values, creations, filters. `truth` holds what all of them
//! and the acknowledged writes say together. Never assumes how often anybody hears.

mod changelog;

use std::collections::HashSet;

use super::Violation;
use changelog::Truth;

/// One watcher with all its sessions. All observers watch the same keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Observer {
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
pub(crate) struct Acknowledged {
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
pub(crate) fn check(observers: &[Observer], writes: &[Acknowledged]) -> Result<(), Violation> {
    let sessions = || {
        let of = |observer: &'_ Observer| observer.sessions.len();
        observers
            .iter()
            .flat_map(move |observer| (0..of(observer)).map(move |at| (observer, at)))
    };
    for (observer, at) in sessions() {
        let fault = |what: String| blame(observer, at, &what);
        in_order(&observer.sessions[at]).map_err(fault)?;
        permitted(&observer.sessions[at], observer.filter).map_err(fault)?;
    }
    let truth = Truth::gather(observers, writes)?;
    for (observer, at) in sessions() {
        complete(&observer.sessions[at], observer.filter, &truth)
            .map_err(|what| blame(observer, at, &what))?;
    }
    truth.check_past(observers)
}

fn blame(observer: &Observer, session: usize, what: &str) -> Violation {
    let Session {
        start_revision,
        batches,
        compacted,
    } = &observer.sessions[session];
    let shown = format!(
        "{}, session {session}, from revision {start_revision}: {} batches, compacted: {compacted:?}",
        observer.name,
        batches.len()
    );
    Violation::new(what, [shown])
}

/// Ordered, unique, atomic, bookmarkable: what a session shows by itself.
fn in_order(session: &Session) -> Result<(), String> {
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
fn permitted(session: &Session, filter: Filter) -> Result<(), String> {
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
fn complete(session: &Session, filter: Filter, truth: &Truth<'_>) -> Result<(), String> {
    let Some((first, last)) = session.delivered() else {
        return Ok(());
    };
    let events = session.batches.iter().flat_map(|batch| &batch.events);
    let seen: HashSet<_> = events
        .map(|event| (event.revision, event.key.as_slice()))
        .collect();
    for (revision, key, value) in truth.changes(first, last) {
        if filter.wants(value) && !seen.contains(&(revision, key)) {
            let part = seen.iter().any(|(other, _)| *other == revision);
            let promise = if part { "atomic" } else { "reliable" };
            let key = String::from_utf8_lossy(key);
            return Err(format!(
                "{promise}: {key} at revision {revision} never came"
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
