//! Keeps a worker's cached lookups valid, in batches on a file thread.
//!
//! A lookup is valid for [`VALIDITY`] from a moment before the disk last confirmed it. A batch only
//! ever extends that, so if it is late, hangs or finds a change, requests return to the disk.
//!
//! Hits start the batches and pay for them. So an idle route has none, and a batch takes less time
//! than the cache has saved since the previous one.

use std::cell::{Cell, RefCell};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use proxy_config::compiled::Files;
use tokio::task::JoinHandle;

use super::contents::REREAD_INTERVAL;
use super::error::FileError;
use super::node::{FileRequest, NodeFiles, Source};

/// A change on disk shows within this time.
pub(super) const VALIDITY: Duration = Duration::from_millis(100);
/// A route starts at most one batch in this time. The rest of [`VALIDITY`] allows for a late one.
pub(super) const PERIOD: Duration = Duration::from_millis(70);
/// The time that a batch may take for each hit. A visit to a file thread costs more.
const TIME_PER_HIT: Duration = Duration::from_micros(20);
/// Fewer hits in a period do not pay for waking a thread.
const HITS_MIN: u32 = 4;
/// A lookup leaves the batches after this many periods with requests only for others. By then its
/// checks have cost about as much as repeating it.
const UNUSED_PERIODS_MAX: u32 = 24;
/// A batch resolves the root again after this many lookups, so that the last get their full time.
const LOOKUPS_PER_SURVEY: usize = 2048;

/// The part of a cached lookup that a worker shares with its batches.
#[derive(Debug)]
pub(super) struct Validity {
    request: FileRequest,
    found: Result<Source, FileError>,
    /// A moment before the lookup began.
    began: Instant,
    /// The same for its latest confirmation, in microseconds after `began`.
    confirmed: AtomicU64,
    /// The period of its latest use, or 0 while it is in no batch.
    used: AtomicU32,
}

impl Validity {
    pub(super) fn new(
        request: FileRequest,
        found: Result<Source, FileError>,
        began: Instant,
    ) -> Arc<Self> {
        Arc::new(Self {
            request,
            found,
            began,
            confirmed: AtomicU64::new(0),
            used: AtomicU32::new(0),
        })
    }

    pub(super) fn covers(&self, now: Instant) -> bool {
        let confirmed = Duration::from_micros(self.confirmed.load(Relaxed));
        now < self.began + confirmed.min(REREAD_INTERVAL) + VALIDITY
    }

    fn confirm(&self, at: Instant) {
        let elapsed = at.saturating_duration_since(self.began);
        self.confirmed.store(elapsed.as_micros() as u64, Relaxed);
    }
}

/// Schedules the batches of one route on one worker.
#[derive(Debug)]
pub(super) struct Revalidator {
    node: Arc<NodeFiles>,
    files: Arc<Files>,
    /// The lookups in use. Those that have been so for longest come first, and survive a short batch.
    active: RefCell<Vec<Weak<Validity>>>,
    /// Counts from 1, and only the periods with requests, so a pause keeps the lookups active.
    period: Cell<u32>,
    period_end: Cell<Instant>,
    /// In this period.
    hits: Cell<u32>,
    /// At most one runs, so a stalled disk collects none.
    batch: RefCell<Option<JoinHandle<()>>>,
}

impl Revalidator {
    pub(super) fn new(node: Arc<NodeFiles>, files: Arc<Files>, now: Instant) -> Self {
        Self {
            node,
            files,
            active: RefCell::default(),
            period: Cell::new(1),
            period_end: Cell::new(now + PERIOD),
            hits: Cell::new(0),
            batch: RefCell::default(),
        }
    }

    /// Notes a request for `lookup`, and starts a batch if one is due.
    pub(super) fn note_use(&self, lookup: &Arc<Validity>, is_hit: bool, now: Instant) {
        if lookup.used.swap(self.period.get(), Relaxed) == 0 {
            self.active.borrow_mut().push(Arc::downgrade(lookup));
        }
        self.hits.update(|hits| hits + u32::from(is_hit));
        if now >= self.period_end.get() {
            self.end_period(now);
        }
    }

    fn end_period(&self, now: Instant) {
        let (ended, hits) = (self.period.get(), self.hits.take());
        self.period.set(ended.checked_add(1).unwrap_or(1));
        self.period_end.set(now + PERIOD);
        let mut active = self.active.borrow_mut();
        active.retain(|lookup| {
            lookup.upgrade().is_some_and(|lookup| {
                let is_used = ended.wrapping_sub(lookup.used.load(Relaxed)) < UNUSED_PERIODS_MAX;
                if !is_used {
                    lookup.used.store(0, Relaxed);
                }
                is_used
            })
        });
        let mut batch = self.batch.borrow_mut();
        let is_idle = batch.as_ref().is_none_or(JoinHandle::is_finished);
        if hits >= HITS_MIN && is_idle && self.node.is_enabled() {
            let (node, files, lookups) = (self.node.clone(), self.files.clone(), active.clone());
            let (queue, limit) = (node.queue(&files.root), PERIOD.min(TIME_PER_HIT * hits));
            let job = move || {
                revalidate(&node, &files, &lookups, limit);
                Ok(())
            };
            *batch = Some(tokio::spawn(async move {
                let _ = queue.run(job).await;
            }));
        }
    }

    /// Waits for the latest batch, and returns whether there was one since the previous call.
    #[cfg(test)]
    pub(super) async fn join_batch(&self) -> bool {
        let Some(batch) = self.batch.take() else {
            return false;
        };
        batch.await.is_ok()
    }
}

/// Confirms the lookups that would find the same again, until `limit` has passed. Blocks.
fn revalidate(node: &NodeFiles, files: &Files, lookups: &[Weak<Validity>], limit: Duration) {
    let mut deadline = None;
    for chunk in lookups.chunks(LOOKUPS_PER_SURVEY) {
        let began = Instant::now();
        let survey = node.survey(files);
        for lookup in chunk.iter().filter_map(Weak::upgrade) {
            if survey.confirms(&lookup.request, &lookup.found) {
                lookup.confirm(began);
            }
            // The first lookup includes the costs that any visit to a file thread has.
            let now = Instant::now();
            if now > *deadline.get_or_insert(now + limit) {
                return;
            }
        }
    }
}
