//! What the replies to datagrams show about a cluster's protocol and about its endpoints.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU8, AtomicU64};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Replies are expected from this score on. The maximum bounds how long old traffic has a say.
const SCORE_EXPECTED: u8 = 3;
const SCORE_MAX: u8 = 32;
/// An endpoint is reported as down after this many missing replies in a row, for this long.
const MISSED_MIN: u32 = 3;
const MISSED_TIME: Duration = Duration::from_secs(60);

/// Whether a cluster's new sessions usually get a reply. It never does for a one-way protocol.
#[derive(Debug, Default)]
pub(in crate::cluster) struct ReplyExpectation(AtomicU8);

impl ReplyExpectation {
    pub(in crate::cluster) fn is_expected(&self) -> bool {
        self.0.load(Relaxed) >= SCORE_EXPECTED
    }

    /// Notes a session's first reply. At the maximum, nothing is written.
    pub(in crate::cluster) fn raise(&self) {
        let raised = |score| (score < SCORE_MAX).then(|| score + 1);
        let _ = self.0.try_update(Relaxed, Relaxed, raised);
    }

    /// Notes a session that may have needed no reply.
    pub(in crate::cluster) fn lower(&self, weight: u8) {
        let lowered = |score: u8| (score > 0).then(|| score.saturating_sub(weight));
        let _ = self.0.try_update(Relaxed, Relaxed, lowered);
    }
}

/// When one endpoint last replied, and how many replies it has missed since.
#[derive(Debug)]
pub(in crate::cluster) struct DatagramReplies {
    created: Instant,
    /// By worker index.
    latest: Box<[LatestReply]>,
    missed: Mutex<Option<Missed>>,
}

/// One more than the milliseconds since `created`, or 0 before the first reply.
#[derive(Debug, Default)]
#[repr(align(64))]
struct LatestReply(AtomicU64);

#[derive(Debug, Clone, Copy)]
struct Missed {
    count: u32,
    latest: Instant,
}

impl DatagramReplies {
    pub(super) fn new(workers: usize, now: Instant) -> Self {
        Self {
            created: now,
            latest: (0..workers).map(|_| LatestReply::default()).collect(),
            missed: Mutex::default(),
        }
    }

    pub(in crate::cluster) fn note_reply(&self, worker: usize, now: Instant) {
        self.latest[worker].0.store(self.stamp(now), Relaxed);
    }

    pub(in crate::cluster) fn note_missed(&self, now: Instant) {
        let mut missed = self.missed.lock();
        let before = missed.filter(|missed| !self.has_replied_after(missed.latest));
        *missed = Some(Missed {
            count: before.map_or(1, |before| before.count.saturating_add(1)),
            latest: now,
        });
    }

    pub(in crate::cluster) fn has_ever_replied(&self) -> bool {
        self.latest_stamp() > 0
    }

    /// Whether it has replied to any session after `time`.
    pub(in crate::cluster) fn has_replied_after(&self, time: Instant) -> bool {
        self.latest_stamp() > self.stamp(time)
    }

    pub(in crate::cluster) fn has_stopped(&self, now: Instant) -> bool {
        self.missed.lock().is_some_and(|missed| {
            missed.count >= MISSED_MIN
                && now < missed.latest + MISSED_TIME
                && !self.has_replied_after(missed.latest)
        })
    }

    fn latest_stamp(&self) -> u64 {
        let stamps = self.latest.iter().map(|latest| latest.0.load(Relaxed));
        stamps.max().unwrap_or(0)
    }

    fn stamp(&self, time: Instant) -> u64 {
        let age = time.saturating_duration_since(self.created);
        age.as_secs() * 1000 + u64::from(age.subsec_millis()) + 1
    }
}
