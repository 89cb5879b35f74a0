//! Judges what a command has loaded, and chooses what it starts with after a failure.
//!
//! A change that fails its trial is undone at once. After the trial, an exit restarts the same
//! version in the same release, and only Settings that cannot stay up give way to earlier ones. If
//! those fail too, the wanted version is not to blame, and it is tried again.

use std::time::{Duration, Instant};

use service_local::protocol::{Evidence, Proof, Verdict};

use super::{
    Action, BLAME_PERIOD, Failures, Health, Machine, Next, Probation, Release, Remedy, Stage,
    Trial, first_health, is_final, settle,
};
use crate::offer::{Loaded, Offer};

/// How many starts a version gets that has worked before, since one can fail by chance.
const ATTEMPTS_MAX: u32 = 3;
const BACK_OFF_MIN: Duration = Duration::from_millis(500);
const BACK_OFF_MAX: Duration = Duration::from_secs(30);
const PREVIOUS_LOST: &str = "; the directory of the previous release has been deleted, so the \
    instance keeps the one that failed until you link another and run `skein restart`";

impl Machine {
    /// The command has ended unasked, or did not start. Returns whether to start it again.
    pub fn exited(&mut self, is_success: bool, reason: String, now: Instant) -> bool {
        let Some(mut probation) = self.probation else {
            return false;
        };
        // A container without a port may be a job.
        if self.subject.is_container && !self.subject.is_instance && !probation.is_induced {
            return false;
        }
        if is_success && self.is_done(&probation) {
            return false;
        }
        let is_late = self.has_finished() && self.has_offer();
        let has_earlier = self.history.before(self.offer.version()).is_some();
        // A worker may keep ending by itself, as it does after so many jobs.
        let is_orderly = is_success
            && !(self.subject.is_instance || has_earlier)
            && probation.failures.late + 1 >= ATTEMPTS_MAX;
        let next = match is_late && (is_orderly || self.subject.is_container) {
            true => None,
            false => self.after_exit(&mut probation, &reason, now),
        };
        if next.is_none() {
            self.history.failure.take_if(|_| self.is_checked);
            let is_first = matches!(self.stage, Stage::Trial(it) if it.remedy == Remedy::Report);
            let is_settled =
                !is_first && self.history.evidence(self.offer.version()) == Some(Evidence::Settled);
            let is_crash = match self.subject.is_container {
                true => has_earlier || probation.is_induced,
                false => self.subject.is_instance && !is_success && !is_settled,
            };
            if is_crash && self.has_offer() && self.offer.version.is_some() {
                self.fail(reason);
            }
        } else if is_late {
            self.late_exit = Some(LateExit::new(&reason, probation));
        }
        self.late_exit.take_if(|_| self.history.failure.is_some());
        self.proof
            .take_if(|it| it.version == self.loaded.source.version);
        self.probation = Some(probation);
        if self.is_healthy() {
            self.health = Health::Unhealthy;
        }
        next.map(|it| self.stage = Stage::Stopping(it)).is_some()
    }

    /// Whether an exit with 0 ends a command without a port, because it does not run the offer, and
    /// so says nothing about that change. Another start would repeat its work.
    fn is_done(&self, probation: &Probation) -> bool {
        let is_worker = !self.subject.is_instance && !self.subject.is_container;
        let is_behind =
            !self.has_offer() && !self.history.is_withdrawn(self.loaded.source.version());
        // After Skein's own restart, the fall-back must have worked. If the offer had worked too,
        // this exit clears it.
        let has_recovered = self.failure.is_some() && self.has_finished() && !self.may_return();
        is_worker && is_behind && (!probation.is_induced || has_recovered)
    }

    /// Takes the node's verdict on the release that the last order has started.
    pub fn verdict(&mut self, verdict: &Verdict) {
        if let Some(probation) = self.probation.as_mut().filter(|it| it.awaits_verdict)
            && self.restarts.checked_sub(1) == Some(verdict.restarts)
        {
            probation.awaits_verdict = false;
            self.rejection.clone_from(&verdict.failure);
        }
    }

    /// Calls `is_deleted` if the command is about to return to its previous release.
    pub fn check_previous_release(&mut self, is_deleted: impl FnOnce() -> bool) {
        if self.is_stopping() && self.restart_failure.is_some() && !self.is_previous_lost {
            self.is_previous_lost = is_deleted();
        }
    }

    pub(super) fn describe_restart_failure(&self) -> Option<String> {
        let reason = self.restart_failure.clone()?;
        Some(
            reason
                + if self.is_previous_lost {
                    PREVIOUS_LOST
                } else {
                    ""
                },
        )
    }

    /// How long a command that has stopped waits for its start. A fix ends the wait.
    pub fn back_off(&self, now: Instant) -> Option<Duration> {
        match &self.stage {
            Stage::Stopping(next) if self.order.is_none() && !self.has_fix() => {
                next.not_before.filter(|it| *it > now).map(|it| it - now)
            }
            _ => None,
        }
    }

    /// The command has stopped for a restart. Loads what it must start with.
    pub fn start(&mut self, now: Instant) -> Release {
        if self.unchecked().is_none() && (self.order.is_some() || self.has_fix()) {
            self.plan_restart(now);
        }
        if let Stage::Stopping(next) = &self.stage {
            let is_withdrawn = self.history.is_withdrawn(next.offer.version());
            let replacement = self.best().filter(|_| is_withdrawn);
            self.loaded = Loaded::of(replacement.unwrap_or(&next.offer));
            (self.release, self.is_release_proven) = (next.release, false);
            // Its exits do not count against the version that replaces it.
            if let Some(probation) = self.probation.as_mut().filter(|_| is_withdrawn) {
                probation.failures = Failures::default();
            }
        }
        let has_offer = self.has_offer();
        let mut remedy = if self.is_trying_rotation() {
            Remedy::Restart
        } else {
            Remedy::Report
        };
        if let Some(probation) = &mut self.probation {
            probation.until = now + BLAME_PERIOD;
            probation.has_tried_offer |= has_offer;
            if probation.is_induced
                && (self.release == Release::Current || has_offer && !probation.is_ordered)
            {
                remedy = Remedy::Restart;
            }
        }
        self.history.failure.take_if(|_| has_offer);
        self.stage = Stage::Trial(Trial { since: now, remedy });
        self.is_pending = !has_offer && self.failure.is_none();
        self.starting_since = Some(now);
        if self.health != Health::Unknown {
            self.health = first_health(self.subject, now);
        }
        self.release
    }

    /// Whether it has loaded a fall-back that has yet to work with the current Secret values.
    fn is_trying_rotation(&self) -> bool {
        let source = &self.loaded.source;
        source.is_rotated && self.history.before(source.version()).is_some()
    }

    fn has_offer_worked(&self) -> bool {
        self.history.evidence(self.offer.version()).is_some()
    }

    /// A command that keeps failing is down anyway, so it takes a new version without a permit.
    fn has_fix(&self) -> bool {
        let keeps_failing = self.probation.is_some_and(|it| it.retries >= ATTEMPTS_MAX);
        keeps_failing && self.is_pending && self.is_checked
    }

    fn best(&self) -> Option<&Offer> {
        match self.may_use_offer() {
            true => Some(&self.offer),
            false => self.history.before(self.offer.version()),
        }
    }

    fn after_exit(
        &mut self,
        probation: &mut Probation,
        reason: &str,
        now: Instant,
    ) -> Option<Next> {
        let source = self.loaded.source.clone();
        let has_earlier = self.history.before(source.version()).is_some();
        let continues = probation.is_induced
            || !probation.has_tried_offer
            || self.history.is_withdrawn(source.version());
        probation.failures.late += u32::from(self.has_finished());
        probation.failures.in_a_row += 1;
        probation.failures.since.get_or_insert(now);
        let (offer, release) = if self.may_return() && !self.is_deployment(probation) {
            probation.failures = Failures::default();
            // It has started well and then failed as the offer did, so the offer stays for good.
            if self.has_finished() {
                settle(&self.offer, &mut self.history);
            }
            (self.offer.clone(), self.next_release())
        } else if (continues || has_earlier || !self.has_offer()) && self.is_chance(probation, now)
        {
            (source, self.release)
        } else if let Some(next) = self.fall_back(probation, reason) {
            return Some(next);
        } else if continues {
            if self.has_offer() && !probation.keeps_version {
                self.fail(reason.to_owned());
            }
            (self.best().cloned().unwrap_or(source), Release::Current)
        } else {
            return None;
        };
        let wait = BACK_OFF_MIN.saturating_mul(2_u32.saturating_pow(probation.retries));
        probation.retries = probation.retries.saturating_add(1);
        Some(Next {
            offer,
            release: probation.release_or(release),
            not_before: Some(now + wait.min(BACK_OFF_MAX)),
        })
    }

    /// Whether the failures so far leave open that the loaded version can stay up.
    fn is_chance(&self, probation: &Probation, now: Instant) -> bool {
        let Failures {
            late,
            in_a_row,
            since,
        } = probation.failures;
        // The wanted version outlasts the restart of a dependency.
        let is_patient =
            self.has_offer() && since.is_some_and(|it| now < it + self.offer.rules.start_timeout);
        (!self.has_offer() || self.has_offer_worked())
            && !self.subject.is_container
            && !self.is_deployment(probation)
            && late < ATTEMPTS_MAX
            && (in_a_row < ATTEMPTS_MAX || is_patient)
    }

    /// Whether the command has fallen back from an offer that had worked.
    fn may_return(&self) -> bool {
        self.history.failure.is_some() && self.has_offer_worked() && self.may_use_offer()
    }

    /// Whether the command is trying a release for `skein restart`.
    fn is_deployment(&self, probation: &Probation) -> bool {
        probation.is_ordered && !probation.has_passed && self.release == Release::Current
    }

    /// Undoes the last change: the release, or else the version.
    fn fall_back(&mut self, probation: &mut Probation, reason: &str) -> Option<Next> {
        (probation.failures, probation.awaits_verdict) = (Failures::default(), false);
        self.rejection = None;
        let is_deployment = self.is_deployment(probation);
        if is_deployment {
            self.restart_failure = Some(reason.to_owned());
        }
        let mut offer = self.loaded.source.clone();
        let earlier = self.history.before(offer.version()).cloned();
        // Without earlier Settings, a deploy can still undo its release.
        if !is_deployment || (!probation.keeps_version && earlier.is_some()) {
            offer = earlier?;
            if self.loaded.source.is_rotated {
                self.history.remove_fall_back(self.loaded.source.version());
            }
            // A newer offer is not to blame for what the command has loaded.
            if self.has_offer() {
                self.history.failure = Some(reason.to_owned());
                self.fail(reason.to_owned());
            }
        }
        Some(Next {
            offer,
            release: Release::Previous,
            not_before: None,
        })
    }

    pub(super) fn trial_end(&self) -> Option<Instant> {
        let Stage::Trial(Trial { since, remedy }) = self.stage else {
            return None;
        };
        let rules = self.loaded.source.rules;
        match self.health {
            Health::Unknown => None,
            Health::Unhealthy => (remedy != Remedy::None).then(|| since + rules.start_timeout),
            Health::Healthy(_) if self.probation.is_some_and(|it| it.awaits_verdict) => None,
            Health::Healthy(healthy) => Some(since.max(healthy) + rules.min_healthy_time),
        }
    }

    /// Ends a trial or a probation that is due.
    pub(super) fn judge(&mut self, now: Instant) -> Option<Action> {
        if let Some(reason) = self.rejection.take()
            && self.exited(false, reason, now)
        {
            return Some(Action::Restart);
        }
        if self.trial_end().is_some_and(|end| end <= now) {
            if !self.is_healthy() {
                return self.time_out(now);
            }
            self.stage = Stage::Steady;
            if self.has_offer() && self.may_use_offer() {
                self.failure = None;
            }
            self.restart_failure
                .take_if(|_| self.release == Release::Current);
            if let Some(probation) = &mut self.probation {
                probation.pass();
            }
        }
        if self.has_finished() {
            self.is_release_proven = true;
            if self.probation.take_if(|it| it.until <= now).is_some() {
                self.late_exit = None;
            }
            self.prove();
        }
        None
    }

    /// Records what a healthy command shows about its version.
    pub(super) fn prove(&mut self) {
        if !self.is_healthy() || self.is_stopping() || !self.loaded.is_complete() {
            return;
        }
        let source = &self.loaded.source;
        let is_settled = self.history.evidence(source.version()) == Some(Evidence::Settled)
            || (self.has_finished() && is_final(source, &self.history));
        let evidence = match self.probation {
            _ if is_settled => Evidence::Settled,
            _ if !self.loaded.is_from_start => Evidence::Reloaded,
            Some(_) => Evidence::Started,
            None => Evidence::Settled,
        };
        let proof = Proof {
            version: self.loaded.source.version.clone(),
            evidence,
        };
        self.history
            .record(proof.clone(), self.loaded.source.clone());
        self.proof = Some(proof);
    }

    fn time_out(&mut self, now: Instant) -> Option<Action> {
        let Stage::Trial(trial) = &mut self.stage else {
            return None;
        };
        let remedy = std::mem::replace(&mut trial.remedy, Remedy::None);
        let rules = self.loaded.source.rules;
        let reason = format!(
            "the instance was not healthy after {:?}",
            rules.start_timeout
        );
        let mut probation = self.probation?;
        if self.has_offer() && !probation.keeps_version {
            self.fail(reason.clone());
        }
        let next = match remedy {
            Remedy::Report if self.may_return() && !probation.has_returned => {
                probation.has_returned = true;
                Next {
                    offer: self.offer.clone(),
                    release: probation.release_or(self.next_release()),
                    not_before: Some(now + BACK_OFF_MIN),
                }
            }
            Remedy::Report => return None,
            // Neither is healthy, so the cause lies elsewhere.
            _ if probation.has_returned && self.has_offer() => return None,
            _ => self.fall_back(&mut probation, &reason)?,
        };
        self.probation = Some(probation);
        if remedy == Remedy::Reload && next.offer.env == self.loaded.env {
            self.loaded = Loaded {
                is_from_start: false,
                ..Loaded::of(&next.offer)
            };
            if self.is_trying_rotation() {
                self.stage = Stage::Trial(Trial { since: now, remedy });
            }
            return Some(Action::Reload(rules.signal));
        }
        self.stage = Stage::Stopping(next);
        Some(Action::Restart)
    }
}

/// An exit soon after a finished change.
#[derive(Debug, Clone)]
pub(super) struct LateExit {
    pub(super) cause: String,
    remedy: &'static str,
}

impl LateExit {
    fn new(reason: &str, probation: Probation) -> Self {
        if probation.is_ordered {
            Self {
                cause: format!("{reason} after `skein restart`"),
                remedy: "if the release is the cause, link the previous one and run \
                         `skein restart`",
            }
        } else {
            Self {
                cause: format!("{reason} after a change of its settings"),
                // A rollback would also undo the later changes, which may be another Service's.
                remedy: "if that is the cause, find the change in `skein config history` and apply \
                         the earlier values again",
            }
        }
    }

    pub(super) fn sentence(&self) -> String {
        format!("{}; {}", self.cause, self.remedy)
    }
}
