//! Builds this node's reports within a budget of bytes and frequency. Reads no clock.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::limit::{PendingKey, SharedLimit};
use super::report::{
    BATCH_BYTES, Batch, LIMIT_BYTES, LimitUsage, REPORT_BYTES, Report, field_bytes,
};

/// How long a batch stays in the report, if there is space.
pub(super) const RETENTION: Duration = Duration::from_secs(2);

/// A report has space for this many full batches, so a peer may miss all but one of as many
/// consecutive reports.
const BATCHES_MIN: usize = 4;

/// Keeps the report of a few busy keys within one datagram.
const BATCHES_MAX: usize = 16;

/// The maximum number of keys that wait for a later batch.
const POSTPONED_MAX: usize = 2048;

/// After a quiet time, this many reports may follow each other at [`SPACING_MIN`]. Peers thus hear
/// of a new burst, or of each request to a small limit, almost at once.
const REPORT_BURST: u32 = 10;
const SPACING_MIN: Duration = Duration::from_millis(2);

/// A limit that has keys to report.
pub(super) struct DueLimit {
    pub(super) id: u64,
    pub(super) limit: Arc<dyn SharedLimit>,
}

#[derive(Debug)]
pub(super) struct Outbox {
    /// The published report.
    report: Report,
    /// When each of its batches was created.
    created: VecDeque<Instant>,
    sequence: u64,
    /// When all reports so far would have been sent at the budgeted interval.
    paid_until: Option<Instant>,
}

impl Outbox {
    pub(super) fn new(origin: u64) -> Self {
        Self {
            report: Report {
                origin,
                batches: Vec::new(),
            },
            created: VecDeque::new(),
            sequence: 0,
            paid_until: None,
        }
    }

    /// Returns the text to publish if it has changed: at most `text_bytes`, and empty once the last
    /// batch has expired.
    pub(super) fn update(
        &mut self,
        due: &[DueLimit],
        text_bytes: usize,
        now: Instant,
    ) -> Option<String> {
        let capacity = (text_bytes / 4 * 3).saturating_sub(REPORT_BYTES);
        let limits = collect(due, capacity / BATCHES_MIN, now);
        if limits.is_empty() {
            self.expiry().filter(|expiry| *expiry <= now)?;
            self.report.batches.clear();
            self.created.clear();
            return Some(String::new());
        }
        self.sequence += 1;
        self.created.push_back(now);
        self.report.batches.push(Batch {
            sequence: self.sequence,
            age_ms: 0,
            limits,
        });
        self.trim(capacity, now);
        Some(self.report.to_text())
    }

    /// When the published report is to be withdrawn; `None` if there is none.
    pub(super) fn expiry(&self) -> Option<Instant> {
        self.created.back().map(|newest| *newest + RETENTION)
    }

    /// Accounts for an update at `now`, and returns the earliest time of the next.
    pub(super) fn schedule(&mut self, interval: Duration, now: Instant) -> Instant {
        let paid_until = self.paid_until.map_or(now, |until| until.max(now)) + interval;
        self.paid_until = Some(paid_until);
        let wait = (paid_until - now).saturating_sub(interval * (REPORT_BURST - 1));
        now + wait.max(SPACING_MIN)
    }

    /// Updates the ages, and keeps the newest batches that fit.
    fn trim(&mut self, capacity: usize, now: Instant) {
        let (mut kept, mut bytes) = (0, 0);
        let batches = self.report.batches.iter_mut().zip(&self.created);
        for (batch, created) in batches.rev().take(BATCHES_MAX) {
            let age = now.saturating_duration_since(*created);
            batch.age_ms = u32::try_from(age.as_millis()).unwrap_or(u32::MAX);
            bytes += field_bytes(batch);
            if age >= RETENTION || bytes > capacity {
                break;
            }
            kept += 1;
        }
        let dropped = self.created.len() - kept;
        self.report.batches.drain(..dropped);
        self.created.drain(..dropped);
    }
}

/// Takes the usage of the heaviest keys of all limits, until it fills `capacity` bytes.
fn collect(due: &[DueLimit], capacity: usize, now: Instant) -> Vec<LimitUsage> {
    /// The largest encoding of a `Usage`.
    const USAGE_BYTES: usize = 35;

    let mut pending: Vec<(&DueLimit, PendingKey)> = Vec::new();
    for due in due {
        let keys = due.limit.drain_pending(now);
        pending.extend(keys.into_iter().map(|key| (due, key)));
    }
    pending.sort_by(|(_, a), (_, b)| b.weight.total_cmp(&a.weight));
    let mut by_limit = BTreeMap::<u64, Vec<_>>::new();
    let (mut bytes, mut postponed) = (BATCH_BYTES, 0);
    for (DueLimit { id, limit }, PendingKey { key, .. }) in pending {
        if bytes + LIMIT_BYTES + USAGE_BYTES <= capacity {
            if let Some(usage) = limit.take_usage(key, now) {
                let keys = by_limit.entry(*id).or_default();
                bytes += field_bytes(&usage) + if keys.is_empty() { LIMIT_BYTES } else { 0 };
                keys.push(usage);
            }
        } else if postponed < POSTPONED_MAX {
            postponed += 1;
            limit.postpone(key, now);
        } else {
            limit.skip(key, now);
        }
    }
    let limits = by_limit.into_iter();
    limits
        .map(|(limit, keys)| LimitUsage { limit, keys })
        .collect()
}
