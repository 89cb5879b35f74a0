//! Decides whether a call that no instance has received waits for one to return.
//!
//! A restart of an instance or of its node looks like an outage at first. So calls wait during the
//! first `instance_wait` of every outage, and fail at once during the rest of it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::endpoint_set::EndpointSet;

/// A refusal after this long without any belongs to a new outage.
const FORGET_AFTER: Duration = Duration::from_secs(60);

/// Why a call was not delivered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Undelivered {
    /// No instance is eligible for it.
    NoInstance,
    /// The eligible instances refused it, or could not be reached.
    Refused,
}

/// Since when a Service's instances have been absent. All workers share it.
#[derive(Debug, Default)]
pub(crate) struct Absence {
    state: Mutex<State>,
    /// Spares calls the lock while there is no outage.
    has_refusals: AtomicBool,
}

#[derive(Debug, Default)]
struct State {
    /// When an instance last stopped being eligible.
    lost: Option<Instant>,
    /// By the instance name that the calls asked for, which is empty if any will do.
    refusals: BTreeMap<Box<str>, Refusals>,
}

/// Refusals without a delivery between them.
#[derive(Debug)]
struct Refusals {
    first: Instant,
    last: Instant,
}

impl Absence {
    /// Call this before `after` is published.
    pub(crate) fn note_change(&self, before: Option<&EndpointSet>, after: &EndpointSet) {
        let Some(before) = before.filter(|_| after.cluster.service.is_some()) else {
            return;
        };
        let (before, after) = (eligible(before), eligible(after));
        if !after.is_subset(&before) {
            self.state.lock().refusals.clear();
        }
        if !before.is_subset(&after) {
            self.note_loss(Instant::now());
        }
    }

    pub(crate) fn note_loss(&self, now: Instant) {
        self.state.lock().lost = Some(now);
    }

    /// How long ago an instance last stopped being eligible, if one ever has.
    pub(crate) fn since_loss(&self) -> Option<Duration> {
        self.state.lock().lost.map(|it| it.elapsed())
    }

    #[inline]
    pub(crate) fn note_delivery(&self, instance_name: Option<&str>) {
        if self.has_refusals.load(Ordering::Relaxed) {
            let mut state = self.state.lock();
            state.refusals.remove(instance_name.unwrap_or_default());
            state.forget(Instant::now());
            (self.has_refusals).store(!state.refusals.is_empty(), Ordering::Relaxed);
        }
    }

    /// Records an undelivered call, and returns when its outage began. Returns `None` if the
    /// Service has never had an instance for it.
    pub(crate) fn note_undelivered(
        &self,
        cause: Undelivered,
        instance_name: Option<&str>,
        now: Instant,
    ) -> Option<Instant> {
        let (mut state, name) = (self.state.lock(), instance_name.unwrap_or_default());
        state.forget(now);
        if cause == Undelivered::NoInstance {
            return state.refusals.get(name).map(|it| it.first).or(state.lost);
        }
        self.has_refusals.store(true, Ordering::Relaxed);
        let refusals = state.refusals.entry(name.into()).or_insert(Refusals {
            first: now,
            last: now,
        });
        refusals.last = now;
        Some(refusals.first)
    }
}

impl State {
    fn forget(&mut self, now: Instant) {
        self.refusals.retain(|_, it| now - it.last < FORGET_AFTER);
    }
}

fn eligible(set: &EndpointSet) -> BTreeSet<SocketAddr> {
    let endpoints = set.cluster.endpoints.iter().zip(&set.eligible_since);
    let eligible = endpoints.filter(|(_, since)| since.is_some());
    eligible.map(|(endpoint, _)| endpoint.address).collect()
}

#[cfg(test)]
mod tests {
    use super::Undelivered::{NoInstance, Refused};
    use super::*;

    #[test]
    fn an_outage_begins_with_its_first_sign_and_ends_with_a_delivery() {
        let (absence, start) = (Absence::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        let since = |cause, name, now| absence.note_undelivered(cause, name, at(now));
        assert_eq!(since(NoInstance, None, 0), None);
        absence.note_loss(at(1));
        assert_eq!(since(NoInstance, None, 2), Some(at(1)));

        assert_eq!(since(Refused, None, 10), Some(at(10)));
        assert_eq!(since(Refused, None, 50), Some(at(10)));
        // The registration of a dead node expires.
        absence.note_loss(at(90));
        assert_eq!(since(NoInstance, None, 91), Some(at(10)));

        assert_eq!(since(Refused, Some("a"), 92), Some(at(92)));
        absence.note_delivery(None);
        assert_eq!(since(Refused, None, 93), Some(at(93)));
        assert_eq!(since(Refused, Some("a"), 94), Some(at(92)));
        assert_eq!(since(Refused, None, 200), Some(at(200)));
    }
}
