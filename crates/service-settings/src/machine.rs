//! Decides how a command takes each version of its Settings. It does no I/O.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};
use service_local::protocol::{SettingBytes, SettingsPhase, SettingsState};
use sha2::{Digest, Sha256};

/// A crash within this time counts against the version that the command took.
const BLAME_PERIOD: Duration = Duration::from_secs(600);
/// How long a command without a port may take to install its signal handler.
const HANDLER_TIMEOUT: Duration = Duration::from_secs(5);
const HANDLER_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Variables or files, by name.
pub type Values = Rc<BTreeMap<String, SettingBytes>>;

/// A version that the node has sent.
#[derive(Debug, Clone, Default)]
pub struct Offer {
    pub version: Option<String>,
    pub env: Values,
    pub files: Values,
    pub rules: Rules,
}

/// How a version is taken and judged.
#[derive(Debug, Clone, Copy, Default)]
pub struct Rules {
    pub restarts: bool,
    pub signal: Option<Signal>,
    pub start_timeout: Duration,
    pub min_healthy_time: Duration,
}

/// What sort of command it is.
#[derive(Debug, Clone, Copy)]
pub struct Subject {
    /// The node reports its health. Any other command is healthy while it runs.
    pub is_instance: bool,
    /// Only its engine can start it.
    pub is_container: bool,
}

/// What a command is known to have read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Taken {
    /// The last version that it took in full.
    version: Option<String>,
    files_digest: [u8; 32],
}

impl Taken {
    pub fn new(version: Option<String>, files: &Values) -> Self {
        let mut digest = Sha256::new();
        for part in files.iter().flat_map(|(name, it)| [name.as_bytes(), &it.0]) {
            digest.update(part.len().to_le_bytes());
            digest.update(part);
        }
        Self {
            version,
            files_digest: digest.finalize().into(),
        }
    }
}

/// The variables of a process, and the files in its directory.
#[derive(Debug, Clone)]
pub struct Loaded {
    /// The version that was applied last, perhaps only in part.
    source: Option<String>,
    pub env: Values,
    pub files: Values,
    pub taken: Taken,
}

impl Loaded {
    fn of(offer: &Offer) -> Self {
        Self {
            source: offer.version.clone(),
            env: offer.env.clone(),
            files: offer.files.clone(),
            taken: Taken::new(offer.version.clone(), &offer.files),
        }
    }
}

/// What the holder must do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Write the loaded files, and then send the signal.
    Reload(Option<Signal>),
    /// Drain and stop the command, and then start it.
    Restart,
}

#[derive(Debug, Clone)]
enum Stage {
    Steady,
    /// For a restart with this version, or else with the one that last worked.
    Stopping(Option<Offer>),
    Trial(Trial),
}

/// The time in which the command must show that what it has loaded works.
#[derive(Debug, Clone, Copy)]
struct Trial {
    since: Instant,
    rules: Rules,
    remedy: Remedy,
}

/// What follows if the command stays unhealthy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Remedy {
    Restart,
    Reload,
    /// It already has the settings that last worked.
    None,
}

#[derive(Debug, Clone, Copy)]
enum Health {
    /// There is no session, so nothing counts for or against a version.
    Unknown,
    Unhealthy,
    /// Since this time.
    Healthy(Instant),
}

/// The settings of one command. Call [`Self::poll`] after each input, and at the deadline.
#[derive(Debug, Clone)]
pub struct Machine {
    subject: Subject,
    offer: Offer,
    /// The offer has not been applied.
    is_pending: bool,
    is_permitted: bool,
    /// Why the offer is not tried again.
    failure: Option<String>,
    loaded: Loaded,
    last_good: Loaded,
    stage: Stage,
    health: Health,
    /// When the command started, until the node first finds it healthy.
    starting_since: Option<Instant>,
    changed_at: Option<Instant>,
}

impl Machine {
    /// For a command that starts with `offer`, or that already runs and has `taken` other files.
    pub fn new(subject: Subject, offer: Offer, taken: Option<Taken>, now: Instant) -> Self {
        let mut loaded = Loaded::of(&offer);
        let is_pending = taken.is_some();
        loaded.taken = taken.unwrap_or(loaded.taken);
        Self {
            subject,
            is_pending,
            is_permitted: false,
            failure: None,
            last_good: loaded.clone(),
            loaded,
            stage: Stage::Steady,
            health: if subject.is_instance {
                Health::Unhealthy
            } else {
                Health::Healthy(now)
            },
            starting_since: Some(now),
            // The exit code of a one-off command is no evidence about its settings.
            changed_at: (subject.is_instance && offer.version.is_some()).then_some(now),
            offer,
        }
    }

    pub fn loaded(&self) -> &Loaded {
        &self.loaded
    }

    pub fn state(&self) -> SettingsState {
        let running = self.loaded.taken.version.clone();
        let mut offered = self.offer.version.clone();
        let phase = match (&self.stage, self.failure.clone()) {
            (Stage::Stopping(Some(target)), _) => {
                offered.clone_from(&target.version);
                SettingsPhase::Trying
            }
            (_, Some(reason)) => SettingsPhase::Failed { reason },
            _ if self.wants_restart() => SettingsPhase::WantsRestart,
            (Stage::Steady, _) if !self.is_pending => match self.has_taken_offer() {
                true => SettingsPhase::Current,
                false => SettingsPhase::AwaitsStart,
            },
            _ => SettingsPhase::Trying,
        };
        SettingsState {
            running,
            offered,
            phase,
        }
    }

    /// Each session repeats the latest version, which changes nothing.
    pub fn offer(&mut self, mut offer: Offer, refusal: Option<String>) {
        if offer.version == self.offer.version {
            return;
        }
        if offer.version.is_none() {
            offer.rules = self.offer.rules;
        }
        self.offer = offer;
        self.is_pending = refusal.is_none();
        self.is_permitted = false;
        self.failure = refusal;
    }

    pub fn permit(&mut self, version: Option<&str>) {
        self.is_permitted |= self.wants_restart() && self.offer.version.as_deref() == version;
    }

    /// `None` while there is no session.
    pub fn set_health(&mut self, is_healthy: Option<bool>, now: Instant) {
        if !self.subject.is_instance {
            return;
        }
        if let (Health::Unknown, Stage::Trial(trial)) = (self.health, &mut self.stage) {
            trial.since = now;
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
        self.is_pending = false;
        self.failure = Some(reason);
    }

    /// The command has ended unasked, or did not start. Returns whether to restart it.
    pub fn exited(&mut self, is_success: bool, reason: String, now: Instant) -> bool {
        let Subject {
            is_instance,
            is_container,
        } = self.subject;
        let is_on_trial = matches!(self.stage, Stage::Trial(it) if it.remedy != Remedy::None);
        let fails_trial = is_on_trial && (is_instance || !is_success);
        let is_recent = self.changed_at.is_some_and(|it| now < it + BLAME_PERIOD);
        if fails_trial || (is_recent && !is_success) {
            self.blame(reason);
        }
        let restarts = fails_trial && !is_container;
        if restarts {
            self.stage = Stage::Stopping(None);
        }
        restarts
    }

    /// The command has stopped for a restart. Loads what it must start with.
    pub fn start(&mut self, now: Instant) {
        let is_reverted = self.is_pending && self.offer.version == self.last_good.source;
        let (loaded, rules, remedy) = match &self.stage {
            Stage::Stopping(Some(it)) if !is_reverted || it.version == self.offer.version => {
                (Loaded::of(it), it.rules, Remedy::Restart)
            }
            _ => (self.last_good.clone(), self.offer.rules, Remedy::None),
        };
        self.loaded = loaded;
        self.stage = Stage::Trial(Trial {
            since: now,
            rules,
            remedy,
        });
        self.is_pending = self.failure.is_none();
        self.starting_since = Some(now);
        self.changed_at = Some(now);
        if matches!(self.health, Health::Healthy(_)) {
            self.set_health(Some(false), now);
        }
    }

    /// The next action. `handles` is whether the command has a handler for a signal.
    pub fn poll(&mut self, now: Instant, handles: impl Fn(Signal) -> bool) -> Option<Action> {
        if let Some(action) = self.judge(now) {
            return Some(action);
        }
        if !self.is_pending || matches!(self.stage, Stage::Stopping(_)) {
            return None;
        }
        if self.wants_restart() {
            return std::mem::take(&mut self.is_permitted).then(|| {
                self.stage = Stage::Stopping(Some(self.offer.clone()));
                Action::Restart
            });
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
        check.into_iter().chain(self.trial_end()).min()
    }

    fn wants_restart(&self) -> bool {
        let next = match self.stage {
            Stage::Stopping(None) => &self.last_good,
            _ => &self.loaded,
        };
        self.is_pending
            && self.offer.rules.restarts
            && !self.subject.is_container
            && (next.env != self.offer.env || next.files != self.offer.files)
    }

    fn has_taken_offer(&self) -> bool {
        self.loaded.taken.version == self.offer.version && self.loaded.env == self.offer.env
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
        if !is_read {
            self.changed_at = Some(now);
        }
        (self.loaded.source, self.loaded.files) = (new.source, new.files);
        self.is_pending = false;
        let signal = rules.signal.filter(|_| !is_read);
        if signal.is_some() {
            // A command that was unhealthy before is not stopped for staying so.
            let remedy = match (&self.stage, self.health) {
                (Stage::Trial(it), _) if it.remedy == Remedy::Restart => Remedy::Restart,
                (_, Health::Healthy(_)) if !self.subject.is_container => Remedy::Restart,
                _ if self.loaded.env != self.last_good.env => Remedy::Restart,
                _ => Remedy::Reload,
            };
            self.stage = Stage::Trial(Trial {
                since: now,
                rules,
                remedy,
            });
        } else if matches!(self.stage, Stage::Steady) {
            self.last_good = self.loaded.clone();
        }
        Action::Reload(signal)
    }

    fn trial_end(&self) -> Option<Instant> {
        let Stage::Trial(Trial { since, rules, .. }) = self.stage else {
            return None;
        };
        match self.health {
            Health::Unknown => None,
            Health::Unhealthy => Some(since + rules.start_timeout),
            Health::Healthy(healthy) => Some(since.max(healthy) + rules.min_healthy_time),
        }
    }

    /// Ends a trial that is due.
    fn judge(&mut self, now: Instant) -> Option<Action> {
        let Stage::Trial(Trial { rules, remedy, .. }) = self.stage else {
            return None;
        };
        self.trial_end().filter(|end| *end <= now)?;
        self.stage = Stage::Steady;
        if matches!(self.health, Health::Healthy(_)) {
            self.last_good = self.loaded.clone();
            if self.loaded.source == self.offer.version {
                self.failure = None;
            }
            return None;
        }
        if remedy == Remedy::None {
            return None;
        }
        self.blame(format!(
            "the instance was not healthy after {:?}",
            rules.start_timeout
        ));
        if remedy == Remedy::Restart {
            self.stage = Stage::Stopping(None);
            return Some(Action::Restart);
        }
        self.loaded = self.last_good.clone();
        Some(Action::Reload(rules.signal))
    }

    /// A newer offer is not to blame for what the command has loaded.
    fn blame(&mut self, reason: String) {
        if self.loaded.source == self.offer.version {
            self.is_pending = false;
            self.failure.get_or_insert(reason);
        }
    }
}

#[cfg(test)]
mod tests;
