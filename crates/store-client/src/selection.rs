//! Selects the endpoints that one call tries.
//!
//! The preferred endpoint is probed first. If it is slow, unreachable or without quorum, all others
//! are probed at once, and the first in order that has quorum is used. Only probes run
//! concurrently: the call goes to one endpoint at a time, and a write only to one that has just
//! responded.

use std::time::Duration;

use model::reason::Reason;
use store_api::verdict::reason_of;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::Status;

use crate::endpoint_set::EndpointSet;
use crate::error::{self, Tried, timeout_reason};
use crate::identity::Refreshes;
use crate::probe::{Health, probe};

/// How long a pending probe delays the endpoints after it. This is not a timeout: the probe
/// continues, so an endpoint behind a slow link is still used if no other responds sooner.
const HEAD_START: Duration = Duration::from_millis(300);
/// The pause before a write probes a node without quorum again.
const PROBE_INTERVAL: Duration = Duration::from_millis(100);

/// Whether a call is safe to repeat.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CallKind {
    Read,
    Write,
}

#[derive(Debug)]
enum State {
    Unprobed,
    /// A probe has been in flight since this time.
    Probing(Instant),
    Ready,
    NoQuorum(String),
    /// The probe or the call failed; it is not tried again.
    Failed(String),
}

#[derive(Debug)]
struct Candidate {
    /// The index among the client's endpoints.
    index: usize,
    state: State,
    /// The server's reason, if it refused the call.
    refusal: Option<Reason>,
}

/// The result of a probe of the candidate at `position`.
struct Probed {
    position: usize,
    health: Health,
}

enum Step {
    /// Use the candidate at this position.
    Use(usize),
    /// Wait for a probe result, at most until this time.
    Wait(Instant),
    GiveUp,
}

/// The progress of one call through the endpoints.
pub(crate) struct Selection<'a> {
    endpoints: &'a EndpointSet,
    kind: CallKind,
    deadline: Instant,
    connect_timeout: Duration,
    /// Those of the client's login, until the call has waited for one.
    refreshes: Option<&'a Refreshes>,
    /// The preferred endpoint comes first.
    candidates: Vec<Candidate>,
    /// The deadline for finding a node with quorum; set once all endpoints are being probed.
    quorum_by: Option<Instant>,
    sender: mpsc::Sender<Probed>,
    results: mpsc::Receiver<Probed>,
}

impl<'a> Selection<'a> {
    pub(crate) fn new(
        endpoints: &'a EndpointSet,
        kind: CallKind,
        deadline: Instant,
        connect_timeout: Duration,
        refreshes: Option<&'a Refreshes>,
    ) -> Self {
        let unprobed = |index| Candidate {
            index,
            state: State::Unprobed,
            refusal: None,
        };
        let mut candidates: Vec<_> = endpoints.order().map(unprobed).collect();
        if endpoints.get(candidates[0].index).is_verified() {
            candidates[0].state = State::Ready;
        }
        let (sender, results) = mpsc::channel(candidates.len());
        Self {
            endpoints,
            kind,
            deadline,
            connect_timeout,
            refreshes,
            candidates,
            quorum_by: None,
            sender,
            results,
        }
    }

    /// The index of the endpoint to try next; `None` when none is left or the deadline has passed.
    pub(crate) async fn next(&mut self) -> Option<usize> {
        loop {
            while let Ok(probed) = self.results.try_recv() {
                self.record(probed);
            }
            match self.step(Instant::now()) {
                Step::Use(position) => {
                    let Candidate { index, state, .. } = &self.candidates[position];
                    if matches!(state, State::NoQuorum(_)) {
                        // No endpoint is better, so the next call need not search again.
                        self.endpoints.get(*index).set_verified(true);
                    }
                    return Some(*index);
                }
                Step::Wait(until) => {
                    if let Ok(Some(probed)) = timeout_at(until, self.results.recv()).await {
                        self.record(probed);
                    }
                }
                Step::GiveUp => self.retry_refused().await?,
            }
        }
    }

    /// Waits for the login's next certificate if a server has refused this one, as after a CA
    /// rotation. `None` if that gives no endpoint another chance.
    async fn retry_refused(&mut self) -> Option<()> {
        let is_refused =
            |state: &State| matches!(state, State::Failed(reason) if tls::was_refused(reason));
        self.find(is_refused)?;
        let refresh = self.refreshes.take()?.next();
        timeout_at(self.deadline, refresh).await.ok()?;
        for candidate in &mut self.candidates {
            if is_refused(&candidate.state) {
                candidate.state = State::Unprobed;
            }
        }
        Some(())
    }

    /// Records that the call failed at the endpoint `index`.
    pub(crate) fn fail(&mut self, index: usize, reason: String) {
        self.endpoints.get(index).set_verified(false);
        self.endpoints.get(index).redial_if_leaderless(&reason);
        if let Some(candidate) = self.candidates.iter_mut().find(|it| it.index == index) {
            candidate.state = State::Failed(reason);
        }
    }

    /// Like [`Self::fail`], for a call that ended with `status`.
    pub(crate) fn fail_with(&mut self, index: usize, status: &Status) {
        self.fail(index, error::reason(status));
        if let Some(candidate) = self.candidates.iter_mut().find(|it| it.index == index) {
            candidate.refusal = reason_of(status);
        }
    }

    /// How many endpoints have not failed.
    pub(crate) fn remaining(&self) -> usize {
        let usable = |candidate: &&Candidate| !matches!(candidate.state, State::Failed(_));
        self.candidates.iter().filter(usable).count()
    }

    /// The endpoints before `index` that were skipped, with the reasons.
    pub(crate) fn skipped_before(&self, index: usize) -> Vec<Tried> {
        let ahead = self.candidates.iter().take_while(|it| it.index != index);
        ahead.filter_map(|it| self.problem(it)).collect()
    }

    /// Every endpoint that could not be used, with the reason.
    pub(crate) fn tried(&self) -> Vec<Tried> {
        let candidates = self.candidates.iter();
        candidates.filter_map(|it| self.problem(it)).collect()
    }

    fn problem(&self, candidate: &Candidate) -> Option<Tried> {
        let reason = match &candidate.state {
            State::Unprobed | State::Ready => return None,
            State::Probing(since) => timeout_reason(since.elapsed()),
            State::NoQuorum(reason) | State::Failed(reason) => reason.clone(),
        };
        Some(Tried {
            refusal: candidate.refusal,
            ..self.endpoints.get(candidate.index).tried(reason)
        })
    }

    fn step(&mut self, now: Instant) -> Step {
        let remaining = self.remaining();
        if remaining == 0 {
            return Step::GiveUp;
        }
        if now >= self.deadline {
            return self.expire();
        }
        if remaining == 1 && self.kind == CallKind::Read {
            let last = self.find(|state| !matches!(state, State::Failed(_)));
            return last.map_or(Step::GiveUp, Step::Use);
        }
        for position in 0..self.candidates.len() {
            if matches!(self.candidates[position].state, State::Unprobed) {
                self.start_probes(position, now);
            }
            match self.candidates[position].state {
                State::Ready => return Step::Use(position),
                State::Probing(since) if now < since + HEAD_START => {
                    return Step::Wait(self.deadline.min(since + HEAD_START));
                }
                _ => {}
            }
        }
        self.without_quorum(now)
    }

    /// The step when no endpoint is known to have quorum.
    fn without_quorum(&self, now: Instant) -> Step {
        let pending = self.find(|state| matches!(state, State::Probing(_)));
        // A write needs a leader anyway, so it waits to see which side of a partition elects one.
        let may_improve =
            self.remaining() > 1 && (pending.is_some() || self.kind == CallKind::Write);
        if let Some(until) = self.quorum_by.filter(|until| may_improve && now < *until) {
            return Step::Wait(until);
        }
        let reachable = self.find(|state| matches!(state, State::NoQuorum(_)));
        match (reachable, pending, self.kind) {
            (Some(position), _, _) | (None, Some(position), CallKind::Read) => Step::Use(position),
            (None, Some(_), CallKind::Write) => Step::Wait(self.deadline),
            (None, None, _) => Step::GiveUp,
        }
    }

    /// Ends the selection at the deadline, with a reason for each endpoint that has none.
    fn expire(&mut self) -> Step {
        for candidate in &mut self.candidates {
            if matches!(candidate.state, State::Unprobed | State::Ready) {
                candidate.state = State::Failed("not tried before the timeout".to_owned());
            }
        }
        Step::GiveUp
    }

    fn find(&self, wanted: impl Fn(&State) -> bool) -> Option<usize> {
        self.candidates.iter().position(|it| wanted(&it.state))
    }

    /// Probes only the preferred endpoint, or all the others together.
    fn start_probes(&mut self, from: usize, now: Instant) {
        let end = if from == 0 { 1 } else { self.candidates.len() };
        if from > 0 {
            let half = self.deadline.saturating_duration_since(now) / 2;
            self.quorum_by = Some(now + half.min(self.connect_timeout));
        }
        for position in from..end {
            if matches!(self.candidates[position].state, State::Unprobed) {
                self.candidates[position].state = State::Probing(now);
                self.spawn_probe(position);
            }
        }
    }

    /// A probe that is no longer needed still runs to completion: abandoning a connection attempt
    /// would fail the next call to that endpoint.
    fn spawn_probe(&self, position: usize) {
        let index = self.candidates[position].index;
        let endpoint = self.endpoints.get(index).clone();
        let (sender, deadline) = (self.sender.clone(), self.deadline);
        let repeats = self.kind == CallKind::Write;
        tokio::spawn(async move {
            while !sender.is_closed() {
                let health = probe(&endpoint, deadline).await;
                let again = repeats && matches!(health, Health::NoQuorum(_));
                if sender.send(Probed { position, health }).await.is_err() || !again {
                    break;
                }
                sleep(PROBE_INTERVAL).await;
                if Instant::now() + PROBE_INTERVAL >= deadline {
                    break;
                }
            }
        });
    }

    fn record(&mut self, Probed { position, health }: Probed) {
        let candidate = &mut self.candidates[position];
        if matches!(candidate.state, State::Failed(_)) {
            return;
        }
        let endpoint = self.endpoints.get(candidate.index);
        endpoint.set_verified(health == Health::Ready);
        candidate.state = match health {
            Health::Ready => State::Ready,
            Health::NoQuorum(reason) => State::NoQuorum(reason),
            Health::Unreachable(reason) => State::Failed(reason),
        };
    }
}
