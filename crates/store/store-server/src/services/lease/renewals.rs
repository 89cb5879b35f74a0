//! Batches the keep-alives of all streams on this node into few proposals.
//!
//! While one proposal is in flight, and for an interval after it, new keep-alives collect in the
//! next round. Thousands per second thus need only a few proposals. A lease that is about to expire
//! shortens the interval.
//!
//! A long lease that has nearly run out cannot be renewed [provisionally](crate::lease::provisional),
//! so its round waits for the disks. Such leases have rounds of their own, and delay no others.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use store_api::verdict::Proposed;
use store_mvcc::{Caller, Command, Image, KeepAliveOp};
use store_raft::RaftStatus;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until};
use tonic::Status;

use crate::lease::provisional::needs_log;
use crate::limits::{
    KEEP_ALIVE_INTERVAL_MAX, KEEP_ALIVE_INTERVAL_MIN, KEEP_ALIVE_TTL_DIVISOR, KEEP_ALIVES_MAX,
    Limits,
};
use crate::request::deadline::LeaderDeadline;
use crate::request::response::{CommandResponse, WriteOutcome};
use crate::write::Writer;

/// A lease with less time left might not survive until the next round. This node's view of the
/// lease clock can lag by half a second, the round can wait as long, and it must then reach the
/// leader and commit.
const EXPIRING_MS: u64 = 1_500;

/// Renews leases in batched rounds. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Renewals {
    ordinary: Arc<Rounds>,
    overdue: Arc<Rounds>,
}

/// One sequence of rounds.
struct Rounds {
    writer: Writer,
    limits: Limits,
    /// Keeps callers in order while the pending round is full.
    join_order: tokio::sync::Mutex<()>,
    /// The round that has not been proposed yet.
    next: Mutex<Option<PendingRound>>,
    /// Held while a proposal is in flight, so that there is only one at a time.
    last_round: tokio::sync::Mutex<Option<LastRound>>,
}

/// When the last round started, and how long the next one waits from then.
#[derive(Clone, Copy)]
struct LastRound {
    started: Instant,
    interval: Duration,
}

struct PendingRound {
    ids: Vec<i64>,
    /// Notified when a lease is about to expire, or the round is full.
    urgent: Arc<Notify>,
    round: Round,
}

/// The result of a round, shared by all its callers.
type Round = Shared<BoxFuture<'static, Result<Arc<RoundResult>, Status>>>;

/// The new TTLs of all leases in a round.
struct RoundResult {
    ttls: Vec<i64>,
    revision: i64,
}

/// One caller's part of a round's result.
pub(crate) struct Renewal {
    round: Arc<RoundResult>,
    range: Range<usize>,
}

impl Renewal {
    /// The new TTL of each lease in seconds, in request order; 0 if the lease does not exist.
    pub(crate) fn ttls(&self) -> &[i64] {
        &self.round.ttls[self.range.clone()]
    }

    /// The store's revision after the round.
    pub(crate) fn revision(&self) -> i64 {
        self.round.revision
    }
}

impl Renewals {
    pub(crate) fn new(writer: Writer, limits: Limits) -> Self {
        let rounds = || {
            Arc::new(Rounds {
                writer: writer.clone(),
                limits: limits.clone(),
                join_order: tokio::sync::Mutex::default(),
                next: Mutex::default(),
                last_round: tokio::sync::Mutex::default(),
            })
        };
        Self {
            ordinary: rounds(),
            overdue: rounds(),
        }
    }

    /// Resets the leases to their full TTL. If the pending round already has [`KEEP_ALIVES_MAX`]
    /// leases, waits for the next one instead of failing, so that a busy client cannot cost another
    /// its lease.
    ///
    /// # Errors
    /// `Unavailable` if there is no leader.
    pub(crate) async fn keep_alive(&self, ids: &[i64]) -> Result<Renewal, Status> {
        let rounds = if needs_log(&self.ordinary.writer.local_image(), ids) {
            &self.overdue
        } else {
            &self.ordinary
        };
        let (round, range) = {
            let _first = rounds.join_order.lock().await;
            loop {
                match rounds.join(ids) {
                    Ok(joined) => break joined,
                    // The full round reports its result to its own callers.
                    Err(full) => drop(full.await),
                }
            }
        };
        let round = round.await?;
        // Only an incompatible leader sends too few TTLs, and then none of them can be trusted.
        if round.ttls.len() < range.end {
            return Err(Status::internal(
                "skein: the leader's response omits leases; run the same version on all nodes",
            ));
        }
        Ok(Renewal { round, range })
    }
}

impl PendingRound {
    /// Adds the leases and returns their range in the round; `None` if it is full.
    fn add(&mut self, ids: &[i64], is_urgent: bool) -> Option<Range<usize>> {
        let start = self.ids.len();
        let is_full = start > 0 && start + ids.len() > KEEP_ALIVES_MAX;
        if is_full || is_urgent {
            self.urgent.notify_one();
        }
        if is_full {
            return None;
        }
        self.ids.extend_from_slice(ids);
        Some(start..self.ids.len())
    }
}

impl Rounds {
    /// Adds the leases to the pending round. If it is full, returns that round as the error.
    fn join(self: &Arc<Self>, ids: &[i64]) -> Result<(Round, Range<usize>), Round> {
        let is_urgent = any_expiring(&self.writer.local_image(), ids);
        let mut next = self.next.lock();
        let pending_round = next.get_or_insert_with(|| {
            // A separate task: a stream whose client does not read is not polled, and must not
            // block its own round or later ones.
            let urgent = Arc::new(Notify::new());
            let round = tokio::spawn(self.clone().round(urgent.clone()));
            let round = round.map(|result| {
                result.unwrap_or_else(|error| Err(Status::internal(format!("skein: {error}"))))
            });
            PendingRound {
                ids: Vec::new(),
                urgent,
                round: round.boxed().shared(),
            }
        });
        let round = pending_round.round.clone();
        match pending_round.add(ids, is_urgent) {
            Some(range) => Ok((round, range)),
            None => Err(round),
        }
    }

    async fn round(self: Arc<Self>, urgent: Arc<Notify>) -> Result<Arc<RoundResult>, Status> {
        let mut last_round = self.last_round.lock().await;
        if let Some(last) = *last_round {
            last.wait_for_next(&urgent).await;
        }
        let started = Instant::now();
        *last_round = Some(LastRound {
            started,
            interval: KEEP_ALIVE_INTERVAL_MAX,
        });
        // From here on, new keep-alives go into the next round.
        let pending_round = self.next.lock().take();
        let ids = pending_round.map_or_else(Vec::new, |pending_round| pending_round.ids);
        let outcome = self.renew(ids).await?;
        match outcome.response {
            CommandResponse::KeepAlive(ttls) => {
                *last_round = Some(LastRound {
                    started,
                    interval: round_interval(&ttls),
                });
                Ok(Arc::new(RoundResult {
                    ttls,
                    revision: outcome.revision,
                }))
            }
            _ => Err(crate::request::response::unexpected_response()),
        }
    }

    /// Renews the leases through the current leader. Renewal is idempotent, so it is retried as
    /// soon as the leader changes: a lease may be shorter than the timeout of the first attempt.
    async fn renew(&self, ids: Vec<i64>) -> Result<WriteOutcome, Status> {
        let command = Command::KeepAlive(KeepAliveOp { ids, age_ms: 0 });
        let leader_deadline = LeaderDeadline::internal(&self.limits);
        loop {
            let submitted = self
                .writer
                .submit(&Caller::Internal, command.clone(), leader_deadline);
            let renewed = until_leader_changes(self.writer.status(), submitted).await;
            let is_lost = |error: &Status| Proposed::of(error) == Some(Proposed::Unknown);
            match renewed {
                Some(Err(error)) if is_lost(&error) && !leader_deadline.is_expired() => {
                    sleep_until(leader_deadline.next_attempt()).await;
                }
                Some(renewed) => return renewed,
                None => {}
            }
        }
    }
}

impl LastRound {
    async fn wait_for_next(self, urgent: &Notify) {
        sleep_until(self.started + KEEP_ALIVE_INTERVAL_MIN).await;
        tokio::select! {
            () = sleep_until(self.started + self.interval) => {}
            () = urgent.notified() => {}
        }
    }
}

fn any_expiring(image: &Image, ids: &[i64]) -> bool {
    let clock_ms = image.meta().lease_clock_ms;
    let mut leases = ids.iter().filter_map(|id| image.lease(*id));
    leases.any(|lease| lease.remaining_ms(clock_ms) < EXPIRING_MS)
}

/// Runs `work`, or returns `None` as soon as another node becomes the leader.
async fn until_leader_changes<T>(
    mut status: watch::Receiver<RaftStatus>,
    work: impl Future<Output = T>,
) -> Option<T> {
    let leader = status.borrow_and_update().leader.clone();
    let other = status.wait_for(|now| now.leader.is_some() && now.leader != leader);
    tokio::select! {
        biased;
        done = work => Some(done),
        Ok(_) = other => None,
    }
}

/// The interval until the next round, given the TTLs of the last one (0 for a missing lease).
fn round_interval(ttls: &[i64]) -> Duration {
    let shortest = ttls.iter().filter(|ttl| **ttl > 0).min();
    shortest.map_or(KEEP_ALIVE_INTERVAL_MAX, |ttl| {
        (Duration::from_secs(ttl.unsigned_abs()) / KEEP_ALIVE_TTL_DIVISOR)
            .min(KEEP_ALIVE_INTERVAL_MAX)
    })
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use lifecycle::ShutdownTrigger;
    use model::NodeId;
    use store_mvcc::{GrantOp, Machine, Proposal, TickOp};
    use store_raft::Leader;

    use super::*;
    use crate::fixture::{leading_status, single_member};

    #[tokio::test]
    async fn keep_alives_that_overflow_a_round_go_into_the_next() {
        let dir = tempfile::tempdir().unwrap();
        let (_stop, shutdown) = ShutdownTrigger::new();
        let (store, server) = single_member(dir.path(), shutdown).await;
        let renewals = Renewals::new(server.writer(), Limits::default());
        // On a single thread, both join before the round's task runs.
        let most = vec![7; KEEP_ALIVES_MAX];
        let (first, second) = tokio::join!(renewals.keep_alive(&most), renewals.keep_alive(&[8]));
        assert_eq!(first.unwrap().round.ttls.len(), KEEP_ALIVES_MAX);
        assert_eq!(second.unwrap().round.ttls, [0]);
        store.shutdown().await;
    }

    #[tokio::test]
    async fn stops_waiting_when_another_node_becomes_leader() {
        let status = watch::Sender::new(leading_status());
        let waits = tokio::spawn(until_leader_changes(status.subscribe(), pending::<()>()));
        tokio::task::yield_now().await;
        status.send_modify(|now| now.committed += 1);
        // The reply may still arrive as long as there is no new leader.
        let leader = status.send_replace(RaftStatus {
            leader: None,
            ..leading_status()
        });
        tokio::task::yield_now().await;
        assert!(!waits.is_finished());
        status.send_modify(|now| {
            now.leader = leader.leader.map(|before| Leader {
                id: NodeId(2),
                ..before
            });
        });
        assert_eq!(waits.await.unwrap(), None);
        let done = until_leader_changes(status.subscribe(), async { 7 });
        assert_eq!(done.await, Some(7));
    }

    #[test]
    fn a_round_is_urgent_when_full_or_a_lease_is_expiring() {
        let mut round = PendingRound {
            ids: Vec::new(),
            urgent: Arc::default(),
            round: pending().boxed().shared(),
        };
        let urgent = round.urgent.clone();
        let is_notified = || urgent.notified().now_or_never().is_some();
        let most = vec![7; KEEP_ALIVES_MAX];
        assert_eq!(round.add(&most[1..], false), Some(0..KEEP_ALIVES_MAX - 1));
        assert!(!is_notified());
        assert!(round.add(&[7], true).is_some() && is_notified());
        assert!(round.add(&[7], false).is_none() && is_notified());
    }

    #[test]
    fn a_lease_is_expiring_below_a_second_and_a_half() {
        let mut machine = Machine::new();
        for (id, ttl) in [(1, 3), (2, 60)] {
            let grant = Command::Grant(GrantOp { id, ttl, age_ms: 0 });
            machine.apply(&Proposal::internal(grant)).result.unwrap();
        }
        let mut step = |from_ms, advance_ms| {
            let term = 0;
            let tick = Command::Tick(TickOp {
                from_ms,
                advance_ms,
                term,
            });
            machine.apply(&Proposal::internal(tick)).result.unwrap();
            machine.image()
        };
        step(0, 1_000);
        assert!(!any_expiring(&step(1_000, 500), &[1, 2, 3]));
        let image = step(1_500, 1);
        assert!(any_expiring(&image, &[3, 2, 1]));
        assert!(!any_expiring(&image, &[3, 2]));
    }

    #[test]
    fn the_round_interval_follows_the_shortest_ttl_up_to_the_limit() {
        assert_eq!(round_interval(&[300, 2, 0, 60]), Duration::from_millis(100));
        assert_eq!(round_interval(&[300, 5]), Duration::from_millis(250));
        assert_eq!(round_interval(&[10]), KEEP_ALIVE_INTERVAL_MAX);
        assert_eq!(round_interval(&[i64::MAX]), KEEP_ALIVE_INTERVAL_MAX);
        assert_eq!(round_interval(&[0, 0]), KEEP_ALIVE_INTERVAL_MAX);
        assert_eq!(round_interval(&[]), KEEP_ALIVE_INTERVAL_MAX);
    }
}
