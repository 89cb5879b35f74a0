//! One command or container that takes Settings: what it was offered, and what it has reported.

use std::sync::Arc;
use std::time::{Duration, Instant};

use control_api::service::RestartInstance;
use control_api::service::restart_instance::{Health, Phase};
use service_local::protocol::{Open, Settings, SettingsPhase, SettingsState};
use tokio::sync::watch;

use crate::permit::TEXT_BYTES_MAX;

/// The instance of a new session counts as down only after this long, since it is yet to be probed.
const FIRST_PROBE_TIME: Duration = Duration::from_secs(5);
/// A crash is listed until its replacement has been healthy for this long, so a roll-out sees it.
const RECOVERY_TIME: Duration = Duration::from_secs(15);

/// What a session sends to its holder.
#[derive(Clone, Default)]
pub struct Offer {
    pub settings: Option<Arc<Settings>>,
    /// It may restart for these settings.
    pub is_permitted: bool,
}

/// The node's view of an instance.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Condition {
    /// The id of its registration.
    pub instance: Option<Arc<str>>,
    pub is_healthy: bool,
    pub is_registered: bool,
}

/// A session that takes Settings. It is remembered for a while after its end.
pub struct Member {
    /// The same in each session of its holder.
    pub id: String,
    /// Empty for a command without a port.
    pub listen: String,
    pub offer: watch::Sender<Offer>,
    /// `None` until the command runs, and for a session that only reads the Settings.
    pub state: Option<SettingsState>,
    pub condition: Condition,
    pub is_draining: bool,
    /// It was not down when it was restarted for its offer, so a failure stops that version.
    pub was_restarted: bool,
    pub ended: Option<Instant>,
    /// It has ended, and has been replaced, or the Service's version has changed since.
    pub is_outdated: bool,
    /// When its health last changed, or it was restarted.
    since: Instant,
    has_been_healthy: bool,
}

impl Member {
    /// `pid` is that of the holder, or 0 if the node cannot see it. `nonce` is random.
    pub fn new(open: &Open, pid: u32, nonce: u32, now: Instant) -> Self {
        let listen = open.instance.as_ref().map(|it| it.listen.to_string());
        let id = match (
            open.workload
                .as_ref()
                .filter(|it| it.is_resumable || pid == 0),
            &listen,
        ) {
            (Some(workload), _) => format!("workload {}", workload.id),
            (None, _) if pid != 0 => format!("pid {pid}"),
            (None, Some(listen)) => listen.clone(),
            (None, None) => format!("command {nonce:08x}"),
        };
        let has_no_port = listen.is_none();
        Self {
            id: plain(&id),
            listen: plain(&listen.unwrap_or_default()),
            offer: watch::Sender::default(),
            state: None,
            condition: Condition {
                instance: None,
                is_healthy: has_no_port,
                is_registered: has_no_port,
            },
            is_draining: false,
            was_restarted: false,
            ended: None,
            is_outdated: false,
            since: now,
            has_been_healthy: false,
        }
    }

    /// The version that it was last offered, perhaps in an earlier session; empty for no Settings.
    pub fn offered(&self) -> Option<String> {
        let version = match &self.offer.borrow().settings {
            Some(settings) => settings.version.clone(),
            None => self.state.as_ref()?.offered.clone(),
        };
        Some(version.unwrap_or_default())
    }

    pub fn set_offer(&mut self, settings: &Arc<Settings>) {
        let is_known = self
            .offer
            .borrow()
            .settings
            .iter()
            .any(|it| it.version == settings.version);
        if !is_known {
            self.was_restarted = false;
            self.offer.send_replace(Offer {
                settings: Some(Arc::clone(settings)),
                is_permitted: false,
            });
        }
    }

    pub fn permit(&mut self, now: Instant) {
        self.was_restarted = !self.is_down(now);
        self.offer.send_modify(|it| it.is_permitted = true);
    }

    /// Takes the holder's report, and returns whether it is a new failure.
    pub fn set_state(&mut self, mut state: SettingsState, now: Instant) -> bool {
        for version in state.running.iter_mut().chain(&mut state.offered) {
            *version = plain(version);
        }
        if state.phase != SettingsPhase::WantsRestart {
            self.offer
                .send_if_modified(|it| std::mem::take(&mut it.is_permitted));
        }
        let before = self.state.as_ref().filter(|it| it.offered == state.offered);
        let is_new = before.is_none_or(|it| {
            std::mem::discriminant(&it.phase) != std::mem::discriminant(&state.phase)
        });
        self.state = Some(state);
        // The probe notices a restart later, and a command without a port has none.
        if is_new && (self.is_trying() || self.failure().is_some()) {
            self.since = now;
        }
        is_new && self.failure().is_some()
    }

    pub fn set_condition(&mut self, mut condition: Condition, now: Instant) {
        if condition.is_healthy != self.condition.is_healthy {
            (self.since, self.has_been_healthy) = (now, true);
        }
        condition.instance = condition
            .instance
            .or_else(|| self.condition.instance.take());
        self.condition = condition;
    }

    pub fn failure(&self) -> Option<&str> {
        match &self.state.as_ref()?.phase {
            SettingsPhase::Failed { reason } => Some(reason),
            _ => None,
        }
    }

    pub fn is_trying(&self) -> bool {
        self.offer.borrow().is_permitted
            || self
                .state
                .iter()
                .any(|it| it.phase == SettingsPhase::Trying)
    }

    /// Whether it runs and is not being stopped for good, or has crashed on the current version.
    pub fn is_listed(&self) -> bool {
        match self.ended {
            Some(_) => self.failure().is_some() && !self.is_outdated,
            None if self.state.is_none() => false,
            None => !self.is_draining || self.is_trying() || self.failure().is_some(),
        }
    }

    /// Whether it shows that the version on which `crashed` ended does work in its place.
    pub fn replaces(&self, crashed: &Self, now: Instant) -> bool {
        crashed.ended.is_some_and(|ended| ended <= self.since)
            && self.listen == crashed.listen
            && self.condition.is_healthy
            && self.since + RECOVERY_TIME <= now
            && self.phase() == Phase::Current
            && self.offered() == crashed.offered()
    }

    pub fn phase(&self) -> Phase {
        let offered = self.offered().filter(|it| !it.is_empty());
        match self
            .state
            .as_ref()
            .filter(|it| it.offered == offered)
            .map(|it| &it.phase)
        {
            _ if self.ended.is_some() && self.failure().is_some() => Phase::Exited,
            _ if self.ended.is_some() => Phase::Stopped,
            Some(SettingsPhase::Current) => Phase::Current,
            Some(SettingsPhase::WantsRestart) if !self.is_trying() && !self.is_draining => {
                Phase::Waiting
            }
            Some(SettingsPhase::AwaitsStart) => Phase::Deferred,
            Some(SettingsPhase::Failed { .. }) => Phase::Failed,
            // This includes a holder that has yet to respond to the latest offer.
            _ => Phase::Busy,
        }
    }

    pub fn to_api(&self, min_healthy_time: Duration, now: Instant) -> RestartInstance {
        let is_serving = self.condition.is_healthy && self.condition.is_registered;
        let health = if self.is_down(now) {
            Health::Down
        } else if is_serving && now - self.since >= min_healthy_time {
            Health::Up
        } else {
            Health::Unknown
        };
        RestartInstance {
            id: self.id.clone(),
            listen: self.listen.clone(),
            version: self
                .state
                .as_ref()
                .and_then(|it| it.offered.clone())
                .unwrap_or_default(),
            phase: self.phase().into(),
            health: health.into(),
            was_restarted: self.was_restarted && !self.is_outdated,
        }
    }

    fn is_down(&self, now: Instant) -> bool {
        !self.condition.is_healthy
            && (self.has_been_healthy || now - self.since >= FIRST_PROBE_TIME)
    }
}

/// Makes a holder's text acceptable to the servers.
fn plain(text: &str) -> String {
    text[..text.floor_char_boundary(TEXT_BYTES_MAX)].replace(char::is_control, " ")
}
