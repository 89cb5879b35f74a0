//! What the agents of this process have seen.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use serde_json::{Value, json};

#[derive(Default)]
pub(crate) struct Tally {
    /// The open streams. Those for reports and the relay to one server count as one.
    open: AtomicU32,
    /// The feeds that have delivered a page.
    feeds: AtomicU32,
    /// For each config revision, how many agents have received it, and the Unix time of the last.
    revisions: Mutex<BTreeMap<u64, (u32, f64)>>,
}

/// Counts a stream until it is dropped.
pub(crate) struct Open<'a>(&'a AtomicU32);

impl Tally {
    pub(crate) fn open(&self) -> Open<'_> {
        Open::count(&self.open)
    }

    pub(crate) fn feed(&self) -> Open<'_> {
        Open::count(&self.feeds)
    }

    pub(crate) fn receive(&self, revision: u64) {
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        let mut revisions = self.revisions.lock();
        let (agents, last) = revisions.entry(revision).or_default();
        (*agents, *last) = (*agents + 1, now.unwrap_or_default().as_secs_f64());
    }

    /// The open streams and feeds, the dials, and the newest revision with its agents and time.
    pub(crate) fn report(&self, dials: u64) -> Value {
        let revisions = self.revisions.lock();
        let (revision, (agents, time)) = revisions.last_key_value().unwrap_or((&0, &(0, 0.0)));
        let open = self.open.load(Ordering::Relaxed);
        let feeds = self.feeds.load(Ordering::Relaxed);
        json!({
            "open": open, "feeds": feeds, "dials": dials,
            "revision": revision, "agents": agents, "time": time,
        })
    }
}

impl<'a> Open<'a> {
    fn count(counter: &'a AtomicU32) -> Self {
        counter.fetch_add(1, Ordering::Relaxed);
        Self(counter)
    }
}

impl Drop for Open<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
