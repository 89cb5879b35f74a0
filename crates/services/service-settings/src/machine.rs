//! Decides how a command takes each version of its Settings.

mod fallback;
mod stage;

use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use service_local::protocol::{
    Evidence, History, Proof, RestartOrder, SettingsPhase, SettingsState,
};

use self::fallback::LateExit;
use self::stage::{Failures, Health, Next, Probation, Remedy, Stage, Trial};
use crate::offer::{Loaded, Offer, Subject, Taken};

/// An exit within this time counts against the change that the command took.
const BLAME_PERIOD: Duration = Duration::from_secs(600);
/// How long a command without a port may take to install its signal handler.
const HANDLER_TIMEOUT: Duration = Duration::from_secs(5);
const HANDLER_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// What the holder must do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Write the loaded files, and then send the signal.
    Reload(Option<Signal>),
    /// Drain and stop the command, and then start it.
    Restart,
}

/// The working directory of a start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Release {
    /// The one that its path names now.
    #[default]
    Current,
    /// The one in which the command was last [proven](Machine::is_release_proven).
    Previous,
}

/// The settings of one command. Call [`Self::poll`] after each input, and at the deadline.
#[derive(Debug, Clone)]
pub struct Machine {
    subject: Subject,
    history: History<Offer>,
    offer: Offer,
    /// The offer has not been applied.
    is_pending: bool,
    is_checked: bool,
    is_permitted: bool,
    order: Option<RestartOrder>,
    /// Why the offer does not work.
    failure: Option<String>,
    loaded: Loaded,
    release: Release,
    is_release_proven: bool,
    stage: Stage,
    probation: Option<Probation>,
    health: Health,
    /// When the command started, until it is first found healthy.
    starting_since: Option<Instant>,
    proof: Option<Proof>,
    was_killed: bool,
    restarts: u32,
    restart_failure: Option<String>,
    /// The release to return to after that failure has been deleted.
    is_previous_lost: bool,
    /// The node's reason to give up the release, until the next poll.
    rejection: Option<String>,
    late_exit: Option<LateExit>,
}

impl Machine {
    /// For a command that is about to start, or that already runs and has `taken` other files.
    pub fn new(
        subject: Subject,
        offer: Offer,
        mut history: History<Offer>,
        taken: Option<Taken>,
        now: Instant,
    ) -> Self {
        history.want(offer.version());
        // Its unit may have lost the variables that the first Settings replace.
        if offer.version.is_some() && history.failure.is_none() && !history.is_stopped {
            history = history.filter_map(|it| it.version.is_some().then(|| it.clone()));
        }
        let version = offer.version();
        let is_untried = history.before(version).is_some() && history.evidence(version).is_none();
        // The change may have finished while this machine ran no instance.
        let is_unseen = !history.was_awaited && history.failure.is_none();
        if is_unseen && offer.refusal.is_none() && is_final(&offer, &history) {
            settle(&offer, &mut history);
        }
        keep_rotation(&offer, &mut history);
        let earlier = history.before(version).cloned();
        history.failure.take_if(|_| earlier.is_none());
        let failure = offer.refusal.clone().or_else(|| history.failure.clone());
        let is_avoided =
            failure.is_some() || (history.is_stopped && is_untried && earlier.is_some());
        let mut loaded = Loaded::of(&if is_avoided {
            earlier.unwrap_or_default()
        } else {
            offer.clone()
        });
        let is_pending = failure.is_none() && (is_avoided || taken.is_some());
        if let Some(taken) = taken {
            // With a version, an earlier holder has followed it, and may have signalled it.
            loaded.is_from_start =
                taken.version.is_none() && taken.files_digest == loaded.taken.files_digest;
            loaded.taken = taken;
        }
        let is_change = is_untried && !is_avoided && loaded.is_from_start;
        let remedy = if is_change {
            Remedy::Report
        } else if loaded.source.is_rotated && loaded.is_from_start {
            Remedy::Restart
        } else {
            Remedy::None
        };
        let probation = Probation {
            is_induced: false,
            has_tried_offer: !is_avoided,
            ..Probation::induced(now)
        };
        Self {
            subject,
            history,
            offer,
            is_pending,
            is_checked: !is_avoided || !subject.has_check,
            is_permitted: false,
            order: None,
            failure,
            release: Release::Current,
            is_release_proven: false,
            stage: Stage::Trial(Trial { since: now, remedy }),
            probation: loaded.is_from_start.then_some(probation),
            loaded,
            health: first_health(subject, now),
            starting_since: Some(now),
            proof: None,
            was_killed: false,
            restarts: 0,
            restart_failure: None,
            is_previous_lost: false,
            rejection: None,
            late_exit: None,
        }
    }

    pub fn loaded(&self) -> &Loaded {
        &self.loaded
    }

    /// Whether the offer is refused, and no earlier version can take its place.
    pub fn is_refused(&self) -> bool {
        self.offer.refusal.is_some() && self.history.before(self.offer.version()).is_none()
    }

    /// Only `skein restart` tries a release again that has failed.
    pub fn next_release(&self) -> Release {
        match self.restart_failure {
            Some(_) if self.order.is_none() => Release::Previous,
            _ => Release::Current,
        }
    }

    /// Whether the command has passed a trial since its last start.
    pub fn is_release_proven(&self) -> bool {
        self.is_release_proven
    }

    /// Whether the running command has passed the trial of its start or its last reload.
    fn has_finished(&self) -> bool {
        matches!(self.stage, Stage::Steady)
    }

    fn is_healthy(&self) -> bool {
        matches!(self.health, Health::Healthy(_))
    }

    pub fn state(&self) -> SettingsState {
        let is_restarting = match &self.stage {
            Stage::Steady => false,
            Stage::Stopping(_) => true,
            Stage::Trial(trial) => trial.remedy != Remedy::None,
        };
        let has_all =
            self.has_offer() && self.loaded.is_complete() && self.offer.undelivered.is_empty();
        // New files can crash a command without a signal too.
        let has_new_files = !self.loaded.is_from_start && self.probation.is_some();
        let is_observed = has_all && has_new_files && self.is_healthy() && !self.has_finished();
        let phase = match self.failure.clone() {
            Some(reason) => SettingsPhase::Failed { reason },
            _ if self.wants_restart() && !self.is_stopping() => SettingsPhase::WantsRestart,
            _ if is_restarting || is_observed || self.is_pending => SettingsPhase::Trying,
            _ if has_all => SettingsPhase::Current,
            _ => SettingsPhase::AwaitsStart,
        };
        SettingsState {
            running: self.loaded.taken.version.clone(),
            offered: self.offer.version.clone(),
            phase,
            proof: self.proof.clone(),
            is_blamed: self.history.failure.is_some(),
            needs_old_secrets: self.history.needs_old_secrets,
            is_down: !self.subject.is_instance && (self.is_stopping() || !self.is_healthy()),
            is_restarting,
            was_killed: self.was_killed,
            restarts: (!self.subject.is_container).then_some(self.restarts),
            restart_failure: self.describe_restart_failure(),
            late_exit: self.late_exit.as_ref().map(LateExit::sentence),
            late_exit_cause: self.late_exit.as_ref().map(|it| it.cause.clone()),
            undelivered: self.offer.undelivered.clone(),
            ..SettingsState::default()
        }
    }

    /// Each session repeats the latest version, which changes nothing.
    pub fn offer(&mut self, mut offer: Offer) {
        if offer.version == self.offer.version {
            return;
        }
        if offer.version.is_none() {
            offer.rules = self.offer.rules;
        }
        self.prove();
        if offer.is_rollback {
            self.history.note_rollback(offer.version());
        }
        self.history.want(offer.version());
        keep_rotation(&offer, &mut self.history);
        self.failure.clone_from(&offer.refusal);
        self.offer = offer;
        self.is_pending = self.failure.is_none();
        self.is_checked = !self.subject.has_check || !self.differs();
        (self.is_permitted, self.was_killed, self.late_exit) = (false, false, None);
    }

    /// The version that the check command must examine, if any.
    pub fn unchecked(&self) -> Option<&Offer> {
        (self.is_pending && !self.is_checked).then_some(&self.offer)
    }

    pub fn checked(&mut self, version: Option<&str>, result: Result<(), String>) {
        match result {
            _ if self.unchecked().is_none_or(|it| it.version() != version) => {}
            Ok(()) => self.is_checked = true,
            Err(reason) => {
                self.history.failure = Some(reason.clone());
                self.fail(reason);
            }
        }
    }

    pub fn permit(&mut self, version: Option<&str>) {
        self.is_permitted |= self.wants_restart() && self.offer.version() == version;
    }

    pub fn order(&mut self, order: RestartOrder) {
        if self.state().restarts == Some(order.restarts)
            && self.order.replace(order).is_none()
            && order.takes_offer
            && self.offer.refusal.is_none()
            && self.failure.is_some()
        {
            (self.failure, self.history.failure, self.is_pending) = (None, None, true);
        }
    }

    /// The command has ignored its stop signal.
    pub fn killed(&mut self) {
        self.was_killed = true;
    }

    /// `None` while there is no session.
    pub fn set_health(&mut self, is_healthy: Option<bool>, now: Instant) {
        if !self.subject.is_instance && !self.subject.has_probe {
            return;
        }
        if let (Health::Unknown, Stage::Trial(trial)) = (self.health, &mut self.stage) {
            trial.since = now;
        }
        // A node that has restarted knows nothing of the order.
        if let (None, Some(probation)) = (is_healthy, &mut self.probation) {
            probation.awaits_verdict = false;
        }
        if let (None, Some(order)) = (is_healthy, &mut self.order) {
            order.awaits_verdict = false;
        }
        self.starting_since.take_if(|_| is_healthy == Some(true));
        self.health = match (is_healthy, self.health) {
            (None, _) => Health::Unknown,
            (Some(false), _) => Health::Unhealthy,
            (Some(true), Health::Healthy(since)) => Health::Healthy(since),
            (Some(true), _) => Health::Healthy(now),
        };
    }

    /// Gives up on the offer. After a failed [`Action::Reload`], call it on the state from before.
    pub fn refuse(&mut self, reason: String, now: Instant) {
        if self.trial_end().is_some_and(|end| end <= now) {
            self.stage = Stage::Steady;
        }
        self.fail(reason);
    }

    /// The next action. `handles` is whether the command has a handler for a signal.
    pub fn poll(&mut self, now: Instant, handles: impl Fn(Signal) -> bool) -> Option<Action> {
        if let Some(action) = self.judge(now) {
            return Some(action);
        }
        if self.is_stopping() || self.unchecked().is_some() {
            return None;
        }
        if self.order.is_some() || (self.is_permitted && self.wants_restart()) {
            self.prove();
            self.plan_restart(now);
            self.was_killed = false;
            return Some(Action::Restart);
        }
        if !self.is_pending || self.wants_restart() {
            return None;
        }
        // The signal would kill a command that has not installed its handler yet.
        let patience = match self.subject.is_instance {
            true => self.offer.rules.start_timeout,
            false => HANDLER_TIMEOUT,
        };
        let is_starting = self.starting_since.is_some_and(|it| now < it + patience);
        if is_starting && self.offer.rules.signal.is_some_and(|it| !handles(it)) {
            return None;
        }
        Some(self.reload(now))
    }

    pub fn deadline(&self, now: Instant) -> Option<Instant> {
        let awaits_handler = self.is_pending && self.offer.rules.signal.is_some();
        let check = awaits_handler.then(|| now + HANDLER_CHECK_INTERVAL);
        let settles = self.probation.map(|it| it.until).filter(|it| *it > now);
        [check, settles, self.trial_end()]
            .into_iter()
            .flatten()
            .min()
    }

    fn is_stopping(&self) -> bool {
        matches!(self.stage, Stage::Stopping(_))
    }

    fn has_offer(&self) -> bool {
        self.loaded.source.version == self.offer.version
    }

    fn differs(&self) -> bool {
        self.loaded.env != self.offer.env || self.loaded.files != self.offer.files
    }

    fn wants_restart(&self) -> bool {
        self.is_pending
            && self.is_checked
            && self.offer.rules.restarts
            && !self.subject.is_container
            && self.differs()
    }

    fn may_use_offer(&self) -> bool {
        self.is_checked && self.offer.refusal.is_none()
    }

    fn fail(&mut self, reason: String) {
        self.is_pending = false;
        self.failure.get_or_insert(reason);
    }

    /// Takes the permit or the order.
    fn plan_restart(&mut self, now: Instant) {
        let order = self.order.take();
        let takes_offer = self.may_use_offer() && order.is_none_or(|it| it.takes_offer);
        let offer = if takes_offer {
            &self.offer
        } else {
            &self.loaded.source
        }
        .clone();
        self.probation = Some(Probation {
            is_ordered: order.is_some(),
            awaits_verdict: order.is_some_and(|it| it.awaits_verdict),
            keeps_version: offer.version == self.loaded.taken.version,
            ..Probation::induced(now)
        });
        self.restarts += u32::from(order.is_some());
        (self.is_permitted, self.late_exit) = (false, None);
        self.restart_failure.take_if(|_| order.is_some());
        self.is_previous_lost &= order.is_none();
        self.stage = Stage::Stopping(Next {
            offer,
            release: self.next_release(),
            not_before: None,
        });
    }

    /// Applies as much of the offer as needs no restart.
    fn reload(&mut self, now: Instant) -> Action {
        let (new, rules) = (Loaded::of(&self.offer), self.offer.rules);
        let taken = &mut self.loaded.taken;
        let is_read = taken.files_digest == new.taken.files_digest;
        if is_read || !rules.restarts {
            taken.files_digest = new.taken.files_digest;
            if self.loaded.env == new.env {
                taken.version = new.taken.version;
            }
        }
        (self.loaded.source, self.loaded.files) = (new.source, new.files);
        self.is_pending = false;
        if is_read || rules.restarts {
            return Action::Reload(None);
        }
        // A command that was unhealthy before is not stopped for staying so.
        let remedy = match &self.stage {
            Stage::Trial(it) if it.remedy == Remedy::Restart => Remedy::Restart,
            _ if rules.signal.is_none() => Remedy::None,
            _ if self.is_healthy() && !self.subject.is_container => Remedy::Restart,
            _ => Remedy::Reload,
        };
        self.stage = Stage::Trial(Trial { since: now, remedy });
        (self.probation, self.loaded.is_from_start) = (Some(Probation::induced(now)), false);
        Action::Reload(rules.signal)
    }
}

/// Whether a command that has been healthy with `offer` must keep it.
fn is_final(offer: &Offer, history: &History<Offer>) -> bool {
    let before = |it: &Offer| history.before(it.version());
    let mut fall_backs = std::iter::successors(before(offer), |it| before(it));
    offer.rules.is_final || fall_backs.any(|it| offer.retires(it))
}

/// A fall-back past the last change keeps the current values of Secrets, as a rollback does. The
/// earlier values remain as the next fall-back, because the current ones may be what has failed.
fn keep_rotation(offer: &Offer, history: &mut History<Offer>) {
    let rotated = history
        .before(offer.version())
        .filter(|it| !history.needs_old_secrets && history.has_changed_twice_since(it.version()))
        .and_then(|it| it.rotated_to(offer));
    if let Some(rotated) = rotated
        && let Some(version) = rotated.version.clone()
    {
        history.insert_fall_back(version, rotated);
    }
}

/// Ends all fall-backs from `offer`.
fn settle(offer: &Offer, history: &mut History<Offer>) {
    history.failure = None;
    let proof = Proof {
        version: offer.version.clone(),
        evidence: Evidence::Settled,
    };
    history.record(proof, offer.clone());
}

fn first_health(subject: Subject, now: Instant) -> Health {
    match subject.is_instance || subject.has_probe {
        true => Health::Unhealthy,
        false => Health::Healthy(now),
    }
}

#[cfg(test)]
mod tests;
