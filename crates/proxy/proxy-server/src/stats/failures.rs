//! The node's most recent failed requests and connections.
//!
//! Errors and client errors have a ring each, so that a scanner's 404s do not displace a rare 502. A third
//! has the requests that succeeded because they were repeated.

use std::cell::Cell;
use std::cmp::Reverse;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use mesh_report::report::{Failure, FailureQuery};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use super::outcome::OutcomeClass;

/// The capacity of each ring. The oldest failure is dropped for a new one.
const KEPT_MAX: usize = 1000;
/// How many failures a worker adds to each ring per second. Further ones are only counted, so that
/// a flood of them costs no more than successful requests do.
const PER_SECOND_MAX: u32 = 1000;
/// Text from a client is truncated to this length.
const TEXT_BYTES_MAX: usize = 256;

type Ring = VecDeque<Arc<Failure>>;

/// The index of a ring.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Error,
    ClientError,
    Repeat,
}

/// The rings of a node, by [`Kind`]. Clones share them.
#[derive(Debug, Clone, Default)]
pub(crate) struct FailureLog(Arc<Mutex<[Ring; 3]>>);

impl FailureLog {
    /// The failures that `query` selects, newest first.
    pub(crate) fn find(&self, query: &FailureQuery) -> Vec<Failure> {
        // Workers wait for this lock, so only pointers are copied under it.
        let rings = self.rings().clone();
        let selected = if query.client_errors {
            &rings[..]
        } else {
            &rings[..=Kind::Error as usize]
        };
        let all = selected.iter().flatten().rev();
        let mut found: Vec<_> = all.filter(|failure| query.matches(failure)).collect();
        found.sort_by_key(|failure| Reverse(failure.time_ms));
        // The two hops of a call become one row, so each kind has the whole limit.
        let mut counts = [0_usize; 2];
        found.retain(|failure| {
            let count = &mut counts[usize::from(failure.is_second_hop())];
            *count += 1;
            *count <= query.limit
        });
        found.into_iter().map(|it| Failure::clone(it)).collect()
    }

    fn rings(&self) -> MutexGuard<'_, [Ring; 3]> {
        self.0.lock()
    }
}

/// A worker's access to the rings.
#[derive(Debug)]
pub(crate) struct WorkerFailures {
    node: FailureLog,
    second_started: Cell<Instant>,
    /// The failures added to each ring since then.
    added: [Cell<u32>; 3],
}

impl WorkerFailures {
    pub(crate) fn new(node: FailureLog) -> Self {
        Self {
            node,
            second_started: Cell::new(Instant::now()),
            added: Default::default(),
        }
    }

    /// Keeps the failure that `describe` returns, after setting its time and class.
    pub(crate) fn add(
        &self,
        class: OutcomeClass,
        now: Instant,
        describe: impl FnOnce() -> Failure,
    ) {
        let kind = match class {
            OutcomeClass::ClientError => Kind::ClientError,
            OutcomeClass::Success | OutcomeClass::Error => Kind::Error,
        };
        self.keep(kind, now, describe);
    }

    /// The same for a request that succeeded after it was repeated.
    #[cold]
    pub(crate) fn add_repeat(&self, now: Instant, describe: impl FnOnce() -> Failure) {
        self.keep(Kind::Repeat, now, describe);
    }

    fn keep(&self, kind: Kind, now: Instant, describe: impl FnOnce() -> Failure) {
        if now - self.second_started.get() >= Duration::from_secs(1) {
            self.second_started.set(now);
            self.added.iter().for_each(|added| added.set(0));
        }
        let is_client_error = kind == Kind::ClientError;
        let ring = kind as usize;
        if self.added[ring].get() >= PER_SECOND_MAX {
            return;
        }
        self.added[ring].update(|added| added + 1);
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
        let failure = Arc::new(Failure {
            time_ms: since_epoch.unwrap_or_default().as_millis() as u64,
            is_client_error,
            ..describe()
        });
        let ring = &mut self.node.rings()[ring];
        if ring.len() == KEPT_MAX {
            ring.pop_front();
        }
        ring.push_back(failure);
    }
}

/// A copy of `text` of bounded length.
pub(crate) fn excerpt(text: &str) -> String {
    if text.len() <= TEXT_BYTES_MAX {
        return text.to_owned();
    }
    let end = (0..=TEXT_BYTES_MAX).rfind(|end| text.is_char_boundary(*end));
    format!("{}…", &text[..end.unwrap_or(0)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_client_errors_is_bounded_and_displaces_no_error() {
        let node = FailureLog::default();
        let worker = WorkerFailures::new(node.clone());
        let described = Cell::new(0);
        let add = |class, now, id: String| {
            worker.add(class, now, || {
                described.update(|count| count + 1);
                Failure {
                    request_id: id,
                    ..Failure::default()
                }
            });
        };
        let start = Instant::now() + Duration::from_secs(1);
        for index in 0..PER_SECOND_MAX * 2 {
            add(OutcomeClass::ClientError, start, format!("flood-{index}"));
        }
        add(OutcomeClass::Error, start, "rare".into());
        assert_eq!(described.get(), PER_SECOND_MAX + 1);
        let later = start + Duration::from_secs(1);
        add(OutcomeClass::ClientError, later, "late".into());

        let find = |id: &str| {
            node.find(&FailureQuery {
                request_id: Some(id.into()),
                limit: usize::MAX,
                ..FailureQuery::default()
            })
        };
        assert_eq!(find("").len(), KEPT_MAX + 1);
        assert_eq!(find("")[0].request_id, "late");
        assert!(find("flood-0").is_empty() && find("rare").len() == 1);
    }

    #[test]
    fn long_text_is_cut_between_characters() {
        let text = format!("a{}", "é".repeat(TEXT_BYTES_MAX));
        assert_eq!(excerpt(&text), format!("a{}…", "é".repeat(127)));
    }
}
