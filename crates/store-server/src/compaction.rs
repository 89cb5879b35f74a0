//! How much history is kept, and the task of the leader that compacts the rest.
//!
//! Owns the decision up to where: by age, by number and by bytes, of which bytes win, since memory
//! ends and patience does not. The clock starts anew with the process: a node that was started
//! just now keeps longer than it was told, never shorter. Never compacts much at once: apply frees
//! what a step names before it goes on, so long histories go in small steps.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use lifecycle::Shutdown;
use store_mvcc::{Caller, Command, CommandError, Image, Outcome, Proposal};
use store_raft::{ProposeError, Role, Store};
use tokio::time::{MissedTickBehavior, interval};

use crate::limits::{HistoryLimits, Limits};

/// How often history is looked at.
const INTERVAL: Duration = Duration::from_millis(500);
/// Revisions that one log entry gives up: a few milliseconds of every member's time.
const STEP: i64 = 2_000;
/// Samples of one keeping time: history goes in pieces of about this part of it.
const SAMPLES_PER_RETENTION: u32 = 64;
/// Above a bound of bytes, history goes down to so many sixteenths of it, and not again with every
/// write.
const TARGET_SIXTEENTHS: u64 = 15;

/// What the decision looks at in an image.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HistoryStats {
    revision: i64,
    compact_revision: i64,
    history_bytes: u64,
    live_bytes: u64,
}

impl HistoryStats {
    fn of(image: &Image) -> Self {
        Self {
            revision: image.revision(),
            compact_revision: image.compact_revision(),
            history_bytes: image.history_bytes(),
            live_bytes: image.live_bytes(),
        }
    }

    /// The oldest revision whose changes are there.
    fn start(&self) -> i64 {
        self.compact_revision.max(1)
    }
}

/// Which revision was the newest at what time, as far back as it matters.
#[derive(Debug, Clone)]
pub(crate) struct CompactionPolicy {
    limits: HistoryLimits,
    /// The history and the current rows together.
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

    /// At `now`, counted from any fixed moment, `revision` is the newest.
    pub(crate) fn observe(&mut self, now: Duration, revision: i64) {
        let keep = self.limits.retention;
        let spaced = |last: &Sample| now.saturating_sub(last.at) >= keep / SAMPLES_PER_RETENTION;
        if self.samples.back().is_none_or(spaced) {
            self.samples.push_back(Sample { at: now, revision });
        }
        // Of those that are old enough, the newest says it all.
        while self
            .samples
            .get(1)
            .is_some_and(|next| now.saturating_sub(next.at) >= keep)
        {
            self.samples.pop_front();
        }
    }

    /// Up to where to compact next, if anything is due. Told again after each step.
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

    /// Up to where neither age nor number wants it kept.
    fn expired_revision(&self, now: Duration, stats: HistoryStats) -> i64 {
        let old = |first: &&Sample| now.saturating_sub(first.at) >= self.limits.retention;
        let aged = self.samples.front().filter(old);
        let kept = i64::try_from(self.limits.min_revisions).unwrap_or(i64::MAX);
        let unneeded = stats.revision.saturating_sub(kept);
        aged.map_or(i64::MIN, |aged| aged.revision.min(unneeded))
    }

    /// What history may take: its own bound, and what the current rows leave of the quota. It makes
    /// way before the quota is reached, or writes were refused for the sake of the past.
    fn byte_budget(&self, stats: HistoryStats) -> u64 {
        let free = with_headroom(self.quota).saturating_sub(stats.live_bytes);
        self.limits.max_bytes.min(free)
    }
}

fn with_headroom(bytes: u64) -> u64 {
    bytes / 16 * TARGET_SIXTEENTHS
}

/// How many revisions to give up so that what is left fits `room`, if all were equally large.
fn excess_revisions(stats: HistoryStats, budget: u64) -> i64 {
    let excess = stats.history_bytes.saturating_sub(with_headroom(budget));
    let revisions = u128::try_from(stats.revision.saturating_sub(stats.start())).unwrap_or(0);
    let share = revisions * u128::from(excess) / u128::from(stats.history_bytes.max(1));
    i64::try_from(share + 1).unwrap_or(i64::MAX)
}

/// Keeps history within its bounds while this node leads; runs until it stops.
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
        // Noted on every node, so that a new leader knows the past.
        policy.observe(started.elapsed(), store.image().revision());
        while store.status().role == Role::Leader
            && let Some(revision) =
                policy.next_target(started.elapsed(), HistoryStats::of(&store.image()))
        {
            let proposal = Proposal::internal(Command::Compact { revision });
            match store.propose(&proposal).await {
                Ok(_) => tracing::debug!(revision, "compacted the history"),
                Err(error) => {
                    tracing::debug!(%error, "the history is not compacted yet");
                    break;
                }
            }
        }
    }
}

/// Compacts up to `to` as a client asked, in steps. The answer is the last step's.
///
/// # Errors
/// As for one proposal: of which nothing is known where some steps were done and others were not. Where another node
/// has to go on, some may have been done, too.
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
        // What apply refuses is refused at once.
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
            // Whoever leads next goes on where this ended.
            Err(error @ (ProposeError::NotLeader { .. } | ProposeError::NoQuorum)) => {
                return Err(error);
            }
            Err(error) if is_partly_done => {
                let text = format!("compacted in part: {error}");
                return Err(ProposeError::OutcomeUnknown(text));
            }
            outcome => outcome?,
        };
        match &outcome.result {
            Ok(_) if step < to => is_partly_done = true,
            // Somebody else was faster; the image has it by now.
            Err(CommandError::Compacted(_)) if step < to => {}
            _ => return Ok(outcome),
        }
    }
}

#[cfg(test)]
mod tests;
