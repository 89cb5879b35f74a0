//! The leader's task that advances the lease clock, and the stamping of lease commands.
//!
//! A tick is an ordinary proposal. That of a deposed leader, or of one without quorum, is never
//! committed and so cannot expire a lease.

use std::sync::Arc;
use std::time::Duration;

use lifecycle::Shutdown;
use parking_lot::Mutex;
use store_mvcc::{Caller, Command, GrantOp, Image, KeepAliveOp, Outcome, Proposal, Response};
use store_raft::{ProposeError, RaftStatus, Role, Store};
use tokio::time::{Instant, sleep};

use super::provisional::ProvisionalRenewals;
use super::stopwatch::{Step, Stopwatch};
use crate::limits::Limits;

/// How often to check for new leases while there is nothing to measure.
const IDLE_INTERVAL: Duration = Duration::from_millis(500);
/// The pause after a tick that was not committed.
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// How long a keep-alive waits for the log: far above a healthy commit, and far below the shortest TTL.
const PROVISIONAL_AFTER: Duration = Duration::from_millis(250);

/// Drives the lease clock while this node is the leader. Clones share the stopwatch.
#[derive(Debug, Clone, Default)]
pub(crate) struct LeaseClock {
    stopwatch: Arc<Mutex<Stopwatch>>,
    provisional: Arc<ProvisionalRenewals>,
}

impl LeaseClock {
    /// Fills in the leader's part of a lease command: its arrival time and, for a grant, the
    /// minimum TTL and an id if the client chose none.
    pub(crate) fn stamp(&self, command: Command, image: &Image, limits: &Limits) -> Command {
        let age_ms = || self.stopwatch.lock().age_ms(Instant::now());
        match command {
            Command::Grant(op) => Command::Grant(GrantOp {
                id: if op.id == 0 { free_id(image) } else { op.id },
                ttl: op.ttl.max(limits.lease_ttl_min),
                age_ms: age_ms(),
            }),
            Command::KeepAlive(op) => Command::KeepAlive(KeepAliveOp {
                age_ms: age_ms(),
                ..op
            }),
            other => other,
        }
    }

    /// Proposes a keep-alive. If that takes long, its leases are renewed provisionally.
    pub(crate) async fn keep_alive(
        &self,
        store: &Store,
        caller: Caller,
        op: KeepAliveOp,
    ) -> Result<Outcome, ProposeError> {
        let ids = self.provisional.protect(&op.ids);
        let proposal = Proposal {
            caller,
            ..Proposal::new(Command::KeepAlive(op))
        };
        let provisional = async {
            sleep(PROVISIONAL_AFTER).await;
            self.provisional.renew(store, &ids).await
        };
        tokio::select! {
            biased;
            outcome = store.propose(&proposal) => outcome,
            Some(outcome) = provisional => Ok(outcome),
        }
    }

    /// Proposes ticks while this node is the leader and leases exist. Runs until shutdown.
    pub(crate) async fn run(self, store: Store, mut shutdown: Shutdown) {
        let mut status = store.status_watch();
        loop {
            let term = leading_term(&status.borrow_and_update());
            tokio::select! {
                () = self.lead(&store, term.unwrap_or(0)), if term.is_some() => {}
                true = async { status.wait_for(|now| leading_term(now) != term).await.is_ok() } => {}
                () = shutdown.requested() => return,
            }
            self.stopwatch.lock().stop();
        }
    }

    /// Never returns.
    async fn lead(&self, store: &Store, term: u64) {
        self.provisional.take_over(store, term).await;
        let ticks = async {
            loop {
                let action = self.next_action(term, &store.image(), Instant::now());
                let pause = match action {
                    Action::Propose(step) => self.tick(store, step).await,
                    Action::Wait(pause) => pause,
                };
                sleep(pause).await;
            }
        };
        let age_ms = || self.stopwatch.lock().age_ms(Instant::now());
        tokio::join!(self.provisional.commit(store, age_ms), ticks);
    }

    fn next_action(&self, term: u64, image: &Image, now: Instant) -> Action {
        let mut stopwatch = self.stopwatch.lock();
        // No lease expires during an import.
        let Some(first) = image
            .first_lease_to_expire()
            .filter(|_| image.import().is_none())
        else {
            stopwatch.stop();
            return Action::Wait(IDLE_INTERVAL);
        };
        stopwatch.observe(term, image.meta().lease_clock_ms, now);
        match (stopwatch.due(first.expires_at_ms), stopwatch.step(now)) {
            (Some(due), Some(step)) if due <= now => Action::Propose(step),
            (due, _) => Action::Wait(due.map_or(IDLE_INTERVAL, |due| due - now)),
        }
    }

    /// Proposes a tick and returns how long to wait before the next.
    async fn tick(&self, store: &Store, step: Step) -> Duration {
        if !self.provisional.admit_tick(store, step.op) {
            return RETRY_AFTER;
        }
        let outcome = store
            .propose(&Proposal::internal(Command::Tick(step.op)))
            .await;
        match outcome.map(|outcome| outcome.result) {
            Ok(Ok(Response::Tick(result))) => {
                self.stopwatch
                    .lock()
                    .on_applied(step, result, Instant::now());
                if result.expired > 0 {
                    tracing::debug!(
                        leases = result.expired,
                        more = result.more,
                        "leases expired"
                    );
                }
                Duration::ZERO
            }
            // If the tick commits after all, the clock no longer matches the next one, so no time
            // counts twice.
            outcome => {
                tracing::debug!(?outcome, "failed to advance the lease clock");
                RETRY_AFTER
            }
        }
    }
}

/// The term that this node leads in, if it leads.
fn leading_term(status: &RaftStatus) -> Option<u64> {
    (status.role == Role::Leader).then_some(status.term)
}

enum Action {
    Propose(Step),
    Wait(Duration),
}

/// A positive id that no lease has.
fn free_id(image: &Image) -> i64 {
    loop {
        let id = rand::random::<i64>() & i64::MAX;
        if id != 0 && image.lease(id).is_none() {
            return id;
        }
    }
}
