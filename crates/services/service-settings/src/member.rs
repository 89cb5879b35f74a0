//! One command or container that takes Settings: what it was offered, and what it has reported.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use control_api::service::RestartInstance;
use control_api::service::restart_instance::{Health, Phase};
use service_local::protocol::{
    History, Open, RestartOrder, Settings, SettingsPhase, SettingsState, Verdict,
};
use tokio::sync::watch;

use crate::deploy::{CallCounts, Deploy, Outcome, TrafficCheck};
use crate::permit::TEXT_BYTES_MAX;

/// The instance of a new session counts as down only after this long, since it is yet to be probed.
const FIRST_PROBE_TIME: Duration = Duration::from_secs(5);
/// A crash is listed until its replacement has been healthy for this long, so a roll-out sees it.
const RECOVERY_TIME: Duration = Duration::from_secs(15);
/// How many names of undelivered variables are reported.
pub const UNDELIVERED_MAX: usize = 8;
/// `skein restart` repeats its request, so one that was interrupted restarts nothing later.
const REQUEST_LIFETIME: Duration = Duration::from_secs(10);

/// A request of `skein restart` for one instance.
#[derive(Debug, Clone, Default)]
pub struct RestartRequest {
    /// The count that the instance has reported. Once that has grown, the request has no effect.
    pub restarts: u32,
    /// It needs no permit.
    pub is_forced: bool,
    /// It tries the wanted version even if that has failed.
    pub retries: bool,
    /// The calls to the new release must fail no more often than before.
    pub checks_traffic: bool,
    /// `None` from a server of 0.6.
    pub author: Option<String>,
    /// The calls to each instance of the Service, by its id. The request is repeated during the
    /// trial, to keep them current.
    pub calls: BTreeMap<String, CallCounts>,
}

/// What a session sends to its holder.
#[derive(Clone, Default)]
pub struct Offer {
    pub settings: Option<Arc<Settings>>,
    /// It may restart for these settings.
    pub is_permitted: bool,
    pub order: Option<RestartOrder>,
    pub verdict: Option<Verdict>,
    pub history: History<Arc<Settings>>,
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
    /// The last offers, and the one that it runs, for which it may yet report a proof.
    pub(crate) sent: Vec<Arc<Settings>>,
    /// With the time at which it was last repeated.
    pub(crate) request: Option<(RestartRequest, Instant)>,
    /// It has failed on its offer, even if it was stopped on purpose since.
    has_failed: bool,
    deploy: Option<Deploy>,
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
            sent: Vec::new(),
            request: None,
            has_failed: false,
            deploy: None,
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
            let last = self.sent.pop();
            self.sent
                .retain(|it| self.state.iter().any(|state| state.running == it.version));
            self.sent.truncate(1);
            self.sent
                .extend(last.into_iter().chain([Arc::clone(settings)]));
            self.offer.send_modify(|it| {
                (it.settings, it.is_permitted) = (Some(Arc::clone(settings)), false)
            });
        }
    }

    /// `is_stopped` is whether its offer has failed somewhere.
    pub(crate) fn permit(&mut self, is_stopped: bool, now: Instant) {
        let order = self.request.take().map(|(request, _)| {
            let (restarts, is_judged) = (
                request.restarts,
                request.checks_traffic && !self.listen.is_empty(),
            );
            self.deploy = Some(Deploy::new(restarts, request.author, is_judged, now));
            RestartOrder {
                restarts,
                takes_offer: request.retries || !(is_stopped || self.failure().is_some()),
                awaits_verdict: is_judged,
            }
        });
        self.was_restarted = !self.is_down(now) && order.is_none_or(|it| it.takes_offer);
        self.since = now;
        self.offer
            .send_modify(|it| (it.is_permitted, it.order) = (order.is_none(), order));
    }

    /// Whether the command that `started` at this time is a release whose calls must be judged.
    pub fn awaits_verdict(&self, started: Instant) -> bool {
        (self.deploy.iter()).any(|it| it.awaits_verdict() && it.ordered_at <= started)
    }

    /// Whether it has been asked for a restart whose calls are yet to be judged.
    pub(crate) fn expects_verdict(&self) -> bool {
        self.request.iter().any(|(it, _)| it.checks_traffic)
            || (self.deploy.iter()).any(|it| it.traffic == TrafficCheck::Pending)
    }

    /// The calls to each instance of the Service, as `skein restart` has last reported them.
    pub fn service_calls(&self) -> BTreeMap<String, CallCounts> {
        (self.deploy.as_ref()).map_or_else(BTreeMap::new, |it| it.calls.clone())
    }

    pub(crate) fn set_service_calls(&mut self, calls: BTreeMap<String, CallCounts>) {
        if let Some(deploy) = &mut self.deploy {
            deploy.calls = calls;
        }
    }

    pub fn set_verdict(&mut self, result: Result<(), String>) {
        if let Some(deploy) = self.deploy.as_mut().filter(|it| it.awaits_verdict()) {
            let result = result.map_err(|reason| deploy.explain(reason));
            let verdict = Verdict {
                restarts: deploy.restarts,
                failure: result.clone().err(),
            };
            deploy.traffic = TrafficCheck::Done(result);
            self.offer.send_modify(|it| it.verdict = Some(verdict));
        }
    }

    /// The verdict on the calls after its last `skein restart`, if they were judged.
    pub fn verdict(&self) -> Option<&Result<(), String>> {
        match &self.deploy.as_ref()?.traffic {
            TrafficCheck::Done(result) => Some(result),
            TrafficCheck::Skipped | TrafficCheck::Pending => None,
        }
    }

    /// Returns the outcome of each `skein restart` once.
    pub fn conclude_deploy(&mut self) -> Option<Outcome> {
        self.deploy.as_mut()?.conclude(self.state.as_ref()?)
    }

    pub(crate) fn expire_request(&mut self, now: Instant) {
        self.request
            .take_if(|(_, time)| *time + REQUEST_LIFETIME <= now);
    }

    /// Its session has ended.
    pub fn end(&mut self, now: Instant) {
        (self.ended, self.sent, self.request) = (Some(now), Vec::new(), None);
        self.deploy = None;
        self.set_condition(Condition::default(), now);
        self.offer.send_replace(Offer::default());
    }

    /// Takes the holder's report, and returns whether it is a new failure.
    pub(crate) fn set_state(&mut self, mut state: SettingsState, now: Instant) -> bool {
        state.undelivered.truncate(UNDELIVERED_MAX);
        let texts = [
            &mut state.running,
            &mut state.offered,
            &mut state.restart_failure,
            &mut state.late_exit,
            &mut state.late_exit_cause,
            &mut state.release,
        ];
        for text in texts.into_iter().flatten().chain(&mut state.undelivered) {
            *text = plain(text);
        }
        self.offer.send_if_modified(|it| {
            it.order
                .take_if(|it| Some(it.restarts) != state.restarts)
                .is_some()
        });
        if self.listen.is_empty() {
            let is_healthy = !state.is_down;
            self.set_condition(
                Condition {
                    is_healthy,
                    ..self.condition.clone()
                },
                now,
            );
        }
        if state.phase != SettingsPhase::WantsRestart {
            self.offer
                .send_if_modified(|it| std::mem::take(&mut it.is_permitted));
        }
        let before = self.state.as_ref().filter(|it| it.offered == state.offered);
        let is_new = before.is_none_or(|it| {
            std::mem::discriminant(&it.phase) != std::mem::discriminant(&state.phase)
        });
        self.has_failed = match state.phase {
            SettingsPhase::Failed { .. } => true,
            SettingsPhase::AwaitsStart => self.has_failed && before.is_some(),
            _ => false,
        };
        if let Some(deploy) = &mut self.deploy {
            deploy.observe(&state);
        }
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

    pub fn has_exited_late(&self) -> bool {
        self.state.iter().any(|it| it.late_exit.is_some())
    }

    pub fn is_trying(&self) -> bool {
        self.offer.borrow().is_permitted
            || self
                .state
                .iter()
                .any(|it| it.phase == SettingsPhase::Trying)
    }

    pub fn is_restarting(&self) -> bool {
        let offer = self.offer.borrow();
        offer.is_permitted
            || offer.order.is_some()
            || self.state.iter().any(|it| it.is_restarting)
            || self.deploy.iter().any(Deploy::awaits_verdict)
    }

    /// Whether it runs and is not being stopped for good, or has crashed on the current version.
    pub fn is_listed(&self) -> bool {
        match self.ended {
            Some(_) => self.failure().is_some() && !self.is_outdated,
            None if self.state.is_none() => false,
            None => {
                !self.is_draining
                    || self.is_restarting()
                    || self.is_trying()
                    || self.failure().is_some()
            }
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
            _ if self.offer.borrow().order.is_some() => Phase::Busy,
            Some(_) if self.request.is_some() && !self.is_restarting() => Phase::Waiting,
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
        // If it was stopped for a deployment, its successor will inherit the failure.
        let awaits_successor =
            self.has_failed && self.ended.is_some_and(|it| now < it + RECOVERY_TIME);
        // It keeps its version after a late exit, but no further instance should take that.
        let has_exited = self.has_exited_late();
        let phase = match self.phase() {
            _ if awaits_successor => Phase::Exited,
            Phase::Current | Phase::Busy if has_exited && self.offer.borrow().order.is_none() => {
                Phase::Failed
            }
            phase => phase,
        };
        RestartInstance {
            id: self.id.clone(),
            listen: self.listen.clone(),
            version: self
                .state
                .as_ref()
                .and_then(|it| it.offered.clone())
                .unwrap_or_default(),
            phase: phase.into(),
            health: health.into(),
            was_restarted: match phase {
                Phase::Waiting => self.request.is_some(),
                _ => self.was_restarted && !self.is_outdated,
            },
        }
    }

    pub(crate) fn is_down(&self, now: Instant) -> bool {
        !self.condition.is_healthy
            && (self.has_been_healthy || now - self.since >= FIRST_PROBE_TIME)
    }
}

/// Makes a holder's text acceptable to the servers.
fn plain(text: &str) -> String {
    text[..text.floor_char_boundary(TEXT_BYTES_MAX)].replace(char::is_control, " ")
}
