//! History compaction: the retention policy, and the leader's task that applies it.
//!
//! History is limited by age, number of revisions and bytes. The byte limit wins, because memory is
//! finite. Ages are measured from process start, so a restarted node keeps history longer than
//! configured, never shorter. Apply frees the compacted revisions synchronously, so a long history
//! is compacted in small steps.

use std::collections::VecDeque;
use std::time::Duration;

use lifecycle::Shutdown;
use store_mvcc::{Caller, Command, CommandError, Image, Outcome, Proposal};
use store_raft::{ProposeError, Role, Store};
use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::limits::{HistoryLimits, Limits};

/// How often the policy is evaluated.
const INTERVAL: Duration = Duration::from_millis(500);
/// Revisions that one log entry compacts. This takes each member a few milliseconds.
const STEP: i64 = 2_000;
/// Samples per retention period, which sets the granularity of compaction by age.
const SAMPLES_PER_RETENTION: u32 = 64;
/// History over its byte budget is compacted to this many sixteenths of the budget, so that the
/// next write does not trigger another compaction.
const TARGET_SIXTEENTHS: u64 = 15;

/// The figures of an image that the policy needs.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HistoryStats {
    revision: i64,
    compact_revision: i64,
    /// The revisions in between that a restore has skipped.
    skipped: i64,
    history_bytes: u64,
    live_bytes: u64,
    key_history_bytes: u64,
}

impl HistoryStats {
    /// During an import, the figures are those of its copy, to which compactions then apply.
    fn of(image: &Image) -> Self {
        if let Some(import) = image.import() {
            let copy = import.copy();
            return Self {
                revision: import.meta().revision,
                // Only the copy's history can be reclaimed.
                live_bytes: image.resident_bytes() - copy.history_bytes(),
                ..Self::of(copy)
            };
        }
        Self {
            revision: image.revision(),
            compact_revision: image.compact_revision(),
            skipped: image.skipped_revisions(),
            history_bytes: image.history_bytes(),
            // Leases and users count towards the quota too.
            live_bytes: image.resident_bytes() - image.history_bytes() - image.key_history_bytes(),
            key_history_bytes: image.key_history_bytes(),
        }
    }

    /// The oldest revision that is still in the history.
    fn start(&self) -> i64 {
        self.compact_revision.max(1)
    }
}

/// Decides how far to compact. It samples the revision over time to know the age of revisions.
#[derive(Debug, Clone)]
pub(crate) struct CompactionPolicy {
    limits: HistoryLimits,
    /// The limit for history and live key-values together.
    quota: u64,
    samples: VecDeque<Sample>,
}

#[derive(Debug, Clone, Copy)]
struct Sample {
    at: Duration,
    revision: i64,
}

impl CompactionPolicy {
    pub(crate) fn new(limits: HistoryLimits, quota: u64) -> Self {
        Self {
            limits,
            quota,
            samples: VecDeque::new(),
        }
    }

    /// Records that `revision` is the newest at `now`, measured from any fixed instant.
    pub(crate) fn observe(&mut self, now: Duration, revision: i64) {
        let keep = self.limits.retention;
        let spaced = |last: &Sample| now.saturating_sub(last.at) >= keep / SAMPLES_PER_RETENTION;
        if self.samples.back().is_none_or(spaced) {
            self.samples.push_back(Sample { at: now, revision });
        }
        // Of the samples older than the retention period, only the newest matters.
        while self
            .samples
            .get(1)
            .is_some_and(|next| now.saturating_sub(next.at) >= keep)
        {
            self.samples.pop_front();
        }
    }

    /// The revision to compact to next, if any. Call it again after each step.
    pub(crate) fn next_target(&self, now: Duration, stats: HistoryStats) -> Option<i64> {
        let start = stats.start();
        let budget = self.byte_budget(stats);
        let to = if stats.history_bytes > budget {
            start.saturating_add(excess_revisions(stats, budget))
        } else {
            self.expired_revision(now, stats)
        };
        let to = to.min(start.saturating_add(STEP)).min(stats.revision);
        (to > start).then_some(to)
    }

    /// The revision up to which neither the retention period nor the minimum count protects
    /// history.
    fn expired_revision(&self, now: Duration, stats: HistoryStats) -> i64 {
        let old = |first: &&Sample| now.saturating_sub(first.at) >= self.limits.retention;
        let aged = self.samples.front().filter(old);
        let kept = i64::try_from(self.limits.min_revisions).unwrap_or(i64::MAX);
        let unneeded = (stats.revision - stats.skipped).saturating_sub(kept);
        aged.map_or(i64::MIN, |aged| aged.revision.min(unneeded))
    }

    /// The bytes that history may use: its own limit, or what the live key-values leave of the
    /// quota. History shrinks before the quota is reached, so that it never causes writes to be
    /// rejected.
    fn byte_budget(&self, stats: HistoryStats) -> u64 {
        let free = with_headroom(self.quota).saturating_sub(stats.live_bytes);
        // Beyond its share, the key history is about to shrink.
        self.limits
            .max_bytes
            .min(free - stats.key_history_bytes.min(key_history_share(free)))
    }
}

pub(crate) fn with_headroom(bytes: u64) -> u64 {
    bytes / 16 * TARGET_SIXTEENTHS
}

/// How much of the free space the key history may use. Watchers need revisions in the rest.
pub(crate) fn key_history_share(free: u64) -> u64 {
    free / 8 * 7
}

/// How many revisions to compact so that the rest fits `budget`, assuming equal sizes.
fn excess_revisions(stats: HistoryStats, budget: u64) -> i64 {
    let excess = stats.history_bytes.saturating_sub(with_headroom(budget));
    let revisions =
        u128::try_from((stats.revision - stats.skipped).saturating_sub(stats.start())).unwrap_or(0);
    let share = revisions * u128::from(excess) / u128::from(stats.history_bytes.max(1));
    i64::try_from(share + 1).unwrap_or(i64::MAX)
}

/// Keeps history within its limits while this node is the leader. Runs until shutdown.
pub(crate) async fn run(store: Store, limits: Limits, mut shutdown: Shutdown) {
    let started = Instant::now();
    let mut policy = CompactionPolicy::new(limits.history, limits.quota_bytes);
    let mut ticker = interval(INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            _ = ticker.tick() => {}
            () = shutdown.requested() => return,
        }
        // Every node samples, so that a new leader knows the ages of revisions.
        policy.observe(started.elapsed(), HistoryStats::of(&store.image()).revision);
        while store.status().role == Role::Leader
            && let Some(revision) =
                policy.next_target(started.elapsed(), HistoryStats::of(&store.image()))
        {
            let proposal = Proposal::internal(Command::Compact { revision });
            match store.propose(&proposal).await {
                Ok(_) => tracing::debug!(revision, "compacted the history"),
                Err(error) => {
                    tracing::debug!(%error, "failed to compact the history; retrying");
                    break;
                }
            }
        }
    }
}

/// Compacts up to `to` for a client, in steps, and returns the outcome of the last step.
///
/// # Errors
/// The error of a proposal, or `OutcomeUnknown` if earlier steps succeeded. `NotLeader` and
/// `NoQuorum` may also follow successful steps.
pub(crate) async fn compact(
    store: &Store,
    caller: Caller,
    to: i64,
) -> Result<Outcome, ProposeError> {
    let propose = |proposal: Proposal| {
        let store = store.clone();
        async move { store.propose(&proposal).await }
    };
    compact_in_steps(|| HistoryStats::of(&store.image()), propose, caller, to).await
}

async fn compact_in_steps<F>(
    read_stats: impl Fn() -> HistoryStats,
    propose: impl Fn(Proposal) -> F,
    caller: Caller,
    to: i64,
) -> Result<Outcome, ProposeError>
where
    F: Future<Output = Result<Outcome, ProposeError>>,
{
    let mut is_partly_done = false;
    loop {
        let stats = read_stats();
        // A revision that apply will reject is proposed as is, so that it fails immediately.
        let step = if to > stats.revision || to <= stats.start() {
            to
        } else {
            to.min(stats.start().saturating_add(STEP))
        };
        let proposal = Proposal {
            caller: caller.clone(),
            ..Proposal::new(Command::Compact { revision: step })
        };
        let outcome = match propose(proposal).await {
            // The next leader can continue from here.
            Err(error @ (ProposeError::NotLeader { .. } | ProposeError::NoQuorum)) => {
                return Err(error);
            }
            Err(error) if is_partly_done => {
                let text = format!("partly compacted: {error}");
                return Err(ProposeError::OutcomeUnknown(text));
            }
            outcome => outcome?,
        };
        match &outcome.result {
            // A step into a gap continues to its end, which may be beyond `to`.
            Ok(_) if step < to && read_stats().start() < to => is_partly_done = true,
            // A concurrent compaction passed this step, and the image already reflects it.
            Err(CommandError::Compacted(_)) if step < to => {}
            _ => return Ok(outcome),
        }
    }
}

#[cfg(test)]
mod tests;
