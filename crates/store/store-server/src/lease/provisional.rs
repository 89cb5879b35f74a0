//! Acknowledges keep-alives that wait for slow disks, without letting any lease expire early.
//!
//! The leader remembers such a provisional renewal until it has committed a real one, and proposes no
//! tick that would expire the lease. If it fails first, its successor learns only that there may have
//! been some (see [`Store::confirm_provisional`]), and renews all short leases. A long lease could then
//! outlive its holder by hours, so its response reports the time that the log already guarantees.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use planted::Bug;
use store_mvcc::{
    Command, Image, KeepAliveOp, KeepAliveResult, LEASE_STEP_MAX_MS, Outcome, Proposal, Response,
    TickOp,
};
use store_raft::Store;
use tokio::sync::Notify;
use tokio::time::sleep;

use crate::limits::KEEP_ALIVES_MAX;

/// The longest TTL of a short lease, in seconds.
const SHORT_TTL_MAX: i64 = 60;
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// The time that a long lease needs for a provisional renewal, with a margin for ticks in flight and
/// for a follower's lag.
const LONG_LEFT_MS_MIN: u64 = 5_000;

/// Whether a keep-alive for `ids` may have to wait for the log.
pub(crate) fn needs_log(image: &Image, ids: &[i64]) -> bool {
    let clock_ms = image.meta().lease_clock_ms;
    let mut leases = ids.iter().filter_map(|id| image.lease(*id));
    leases.any(|it| it.ttl > SHORT_TTL_MAX && it.remaining_ms(clock_ms) < LONG_LEFT_MS_MIN)
}

#[derive(Debug, Default)]
pub(super) struct ProvisionalRenewals {
    /// Of the last term in which this node has taken over.
    state: Mutex<State>,
    added: Notify,
    /// The leases of the keep-alives that have no response yet.
    waiting: Mutex<Vec<Weak<[i64]>>>,
}

#[derive(Debug, Default)]
struct State {
    term: u64,
    /// How far the ticks that were proposed can advance the lease clock.
    horizon_ms: u64,
    /// The leases whose real renewal is not proposed yet, and not committed yet.
    queued: BTreeSet<i64>,
    in_flight: Vec<i64>,
}

impl ProvisionalRenewals {
    /// Adopts what earlier leaders may have acknowledged. It must precede the first tick of `term`.
    pub(super) async fn take_over(&self, store: &Store, term: u64) {
        while store.read_barrier().await.is_err() {
            sleep(RETRY_AFTER).await;
        }
        let may_exist =
            store.confirm_provisional(term).await && !planted::is(Bug::ForgottenRenewal);
        let (image, mut queued) = (store.image(), BTreeSet::new());
        if may_exist {
            queued.extend(
                image
                    .leases()
                    .filter(|it| it.ttl <= SHORT_TTL_MAX)
                    .map(|it| it.id),
            );
        }
        *self.state.lock() = State {
            term,
            queued,
            ..State::default()
        };
    }

    /// Commits a real renewal for each provisional one. `age_ms` reads the stopwatch. Never returns.
    pub(super) async fn commit(&self, store: &Store, age_ms: impl Fn() -> u64) {
        loop {
            let ids = {
                let mut state = self.state.lock();
                state.in_flight = std::iter::from_fn(|| state.queued.pop_first())
                    .take(KEEP_ALIVES_MAX)
                    .collect();
                store.set_provisional(state.term, !state.in_flight.is_empty());
                state.in_flight.clone()
            };
            if ids.is_empty() {
                self.added.notified().await;
                continue;
            }
            let renewal = || {
                Proposal::internal(Command::KeepAlive(KeepAliveOp {
                    ids: ids.clone(),
                    age_ms: age_ms(),
                }))
            };
            while store.propose(&renewal()).await.is_err() {
                sleep(RETRY_AFTER).await;
            }
        }
    }

    /// Keeps ticks from expiring these leases until the result is dropped.
    pub(super) fn protect(&self, ids: &[i64]) -> Arc<[i64]> {
        let (ids, mut waiting) = (Arc::from(ids), self.waiting.lock());
        waiting.retain(|it| it.strong_count() > 0);
        waiting.push(Arc::downgrade(&ids));
        ids
    }

    /// Whether `tick` may be proposed. If so, it counts as proposed.
    pub(super) fn admit_tick(&self, store: &Store, tick: TickOp) -> bool {
        let reaches_ms = tick.from_ms + tick.advance_ms.min(LEASE_STEP_MAX_MS);
        let mut state = self.state.lock();
        let image = store.image();
        let expires = |id: &i64| {
            image
                .lease(*id)
                .is_some_and(|it| it.expires_at_ms <= reaches_ms)
        };
        let waiting: Vec<_> = self
            .waiting
            .lock()
            .iter()
            .filter_map(Weak::upgrade)
            .collect();
        let mut renewed = waiting
            .iter()
            .flat_map(|it| it.iter())
            .chain(&state.queued)
            .chain(&state.in_flight);
        if image
            .first_lease_to_expire()
            .is_some_and(|it| expires(&it.id))
            && renewed.any(expires)
        {
            return false;
        }
        state.horizon_ms = state.horizon_ms.max(reaches_ms);
        true
    }

    /// Renews leases without the log. Returns `None` if they have to wait for it.
    pub(super) async fn renew(&self, store: &Store, ids: &[i64]) -> Option<Outcome> {
        store.read_barrier().await.ok()?;
        let term = store.status_watch().borrow().term;
        let outcome = {
            let mut state = self.state.lock();
            let image = store.image();
            if state.term != term || image.import().is_some() {
                return None;
            }
            let ttls: Vec<_> = ids
                .iter()
                .map(|id| state.ttl(&image, *id))
                .collect::<Option<_>>()?;
            state.queued.extend(
                ids.iter()
                    .zip(&ttls)
                    .filter(|(_, ttl)| **ttl > 0)
                    .map(|(id, _)| *id),
            );
            store.set_provisional(term, true);
            Outcome {
                revision: image.revision(),
                config_revision: image.config_revision(),
                result: Ok(Response::KeepAlive(KeepAliveResult { ttls })),
            }
        };
        self.added.notify_one();
        store.confirm_provisional(term).await;
        Some(outcome)
    }
}

impl State {
    /// The TTL that a provisional renewal guarantees. It is 0 for a lease whose time has run out.
    fn ttl(&self, image: &Image, id: i64) -> Option<i64> {
        let horizon_ms = self.horizon_ms.max(image.meta().lease_clock_ms);
        match image.lease(id).filter(|it| it.expires_at_ms > horizon_ms) {
            None => Some(0),
            Some(lease) if lease.ttl <= SHORT_TTL_MAX => Some(lease.ttl),
            Some(lease) => {
                // The next tick may count time that has already passed.
                let left = lease.remaining_ms(horizon_ms + LEASE_STEP_MAX_MS) / 1_000;
                i64::try_from(left).ok().filter(|it| *it > 0)
            }
        }
    }
}
