//! The members of one Service on this node, and the version that each of them is offered.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use control_api::service::restart_instance::Phase;
use control_api::service::{CoordinateRequest, CoordinateResponse};
use service_local::protocol::{Evidence, History, Settings, SettingsState};

use crate::deploy::TRAFFIC_CHECK_TIME;
use crate::member::{Member, RestartRequest};
use crate::offer::Rules;
use crate::permit::{REPORTED_MAX, has_failed};

/// How long a member is remembered after its session has ended.
const ENDED_LIFETIME: Duration = Duration::from_secs(600);
/// Beyond this many ended members the oldest are forgotten, and crashed ones last.
const ENDED_MAX: usize = 64;
/// The values of a history must fit into one message.
const HISTORY_BYTES_MAX: usize = 2 << 20;
/// The least that a restart gets to drain and stop the command, besides the times in the Settings.
const STOP_TIME: Duration = Duration::from_secs(60);

/// Which running commands are offered the latest version.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Audience {
    #[default]
    All,
    /// One, in the first stage of a roll-out.
    Canary,
    /// Only those that have it already.
    Unchanged,
}

/// The members of one Service.
#[derive(Default)]
pub struct Group {
    /// By a number that grows with each session.
    pub members: BTreeMap<u64, Member>,
    pub config_revision: u64,
    /// The version in that config; empty if the Service has no Settings.
    pub version: String,
    /// A rollback has restored that version.
    pub is_rollback: bool,
    /// The values of that version, or why its Secrets cannot be opened.
    pub latest: Option<Result<Arc<Settings>, String>>,
    pub audience: Audience,
    /// The servers' last response for this version.
    pub response: CoordinateResponse,
    /// What new commands get while a canary tries the latest.
    previous: Option<Arc<Settings>>,
    /// The times outlast the deletion of the Settings, as they do in the holder.
    rules: Rules,
    /// The node saves it.
    pub history: History<Arc<Settings>>,
    /// The Service's `user`, to whom the history belongs.
    pub user: Option<String>,
}

impl Group {
    pub fn set_latest(&mut self, version: &str, latest: Result<Arc<Settings>, String>) {
        if let Some(settings) = latest.as_ref().ok().filter(|it| it.version.is_some()) {
            (self.rules.start_timeout, self.rules.min_healthy_time) =
                (settings.start_timeout, settings.min_healthy_time);
        }
        if let Some(Ok(previous)) = self.latest.replace(latest) {
            self.previous = Some(previous);
        }
        if self.version != version {
            (self.version, self.response) = (version.to_owned(), CoordinateResponse::default());
            for member in self.members.values_mut() {
                member.is_outdated = member.ended.is_some();
            }
        }
    }

    pub fn min_healthy_time(&self) -> Duration {
        self.rules.min_healthy_time
    }

    pub fn error(&self) -> Option<&String> {
        self.latest.as_ref()?.as_ref().err()
    }

    /// Makes the offers that are due. An offer of the latest version is never withdrawn.
    pub fn distribute(&mut self) {
        // The commands may run a newer version than a config from disk has, which withdraws nothing.
        let version = Some(&*self.version).filter(|it| !it.is_empty());
        if self.audience != Audience::Unchanged || self.history.is_withdrawn(version) {
            self.history.want(version);
        }
        self.learn();
        let is_for_all = self.audience == Audience::All;
        self.previous.take_if(|_| is_for_all);
        let Some(Ok(latest)) = &self.latest else {
            return;
        };
        let has_latest = |it: &Member| it.offered().as_ref() == Some(&self.version);
        let candidates = self
            .members
            .iter()
            .filter(|(_, it)| it.is_listed() && (it.ended.is_none() || has_latest(it)));
        let canary = candidates.min_by_key(|(_, it)| {
            (
                !has_latest(it),
                it.listen.is_empty(),
                !it.condition.is_healthy,
            )
        });
        let canary = canary
            .map(|(key, _)| *key)
            .filter(|_| self.audience == Audience::Canary);
        for (key, member) in self.members.iter_mut().filter(|(_, it)| it.ended.is_none()) {
            if is_for_all || canary == Some(*key) || has_latest(member) {
                member.set_offer(latest);
            } else if member.offered().is_none() {
                member.set_offer(self.previous.as_ref().unwrap_or(latest));
            }
        }
    }

    /// Takes a holder's report, and returns whether it is a new failure.
    pub fn report(&mut self, key: u64, state: SettingsState, now: Instant) -> bool {
        let Some(member) = self.members.get_mut(&key) else {
            return false;
        };
        let is_latest =
            |it: &SettingsState| it.offered.as_deref().unwrap_or_default() == self.version;
        let was_blamed = member.state.iter().any(|it| it.is_blamed && is_latest(it));
        let (is_blamed, is_news) = (
            state.is_blamed,
            is_latest(&state) && state.is_blamed != was_blamed,
        );
        self.history.was_awaited |= is_latest(&state) && state.running != state.offered;
        self.history.needs_old_secrets |= is_latest(&state) && state.needs_old_secrets;
        let has_failed = member.set_state(state, now);
        if is_news {
            self.history.failure = member.failure().filter(|_| is_blamed).map(str::to_owned);
        }
        self.learn();
        has_failed
    }

    /// Adds the members' proofs to the history, and shares it.
    fn learn(&mut self) {
        for member in self.members.values() {
            if let Some(proof) = member.state.as_ref().and_then(|it| it.proof.as_ref())
                && let Some(settings) = member.sent.iter().find(|it| it.version == proof.version)
            {
                self.history.record(proof.clone(), Arc::clone(settings));
            }
        }
        self.history.limit(HISTORY_BYTES_MAX, |it| {
            let values = it.env.iter().chain(&it.files);
            let sources = it.secret_sources.env.keys();
            let sources = sources.chain(it.secret_sources.files.keys());
            values
                .map(|(name, value)| name.len() + value.0.len())
                .chain(sources.map(String::len))
                .sum()
        });
        // While another command works with the version, new ones try it too.
        let works = |it: &Member| {
            it.phase() == Phase::Current
                && it.condition.is_healthy
                && it.state.iter().flat_map(|it| &it.proof).any(|it| {
                    it.evidence >= Evidence::Started && it.version.as_ref() == Some(&self.version)
                })
        };
        let mut shared = self.history.clone();
        shared.failure.take_if(|_| self.members.values().any(works));
        for member in self.members.values().filter(|it| it.ended.is_none()) {
            if member.offer.borrow().history != shared {
                member.offer.send_modify(|it| it.history = shared.clone());
            }
        }
    }

    /// Makes the member with this id ask for a permit, unless it needs none.
    pub fn request_restart(
        &mut self,
        id: &str,
        request: RestartRequest,
        now: Instant,
    ) -> Result<(), String> {
        let member = self
            .members
            .values_mut()
            .find(|it| it.id == id && it.ended.is_none());
        let member = member.ok_or("the instance is not running")?;
        let restarts = member.state.as_ref().and_then(|it| it.restarts);
        let restarts =
            restarts.ok_or("only a `skein run` of release 0.4 or later can restart its command")?;
        if restarts == request.restarts && member.offer.borrow().order.is_none() {
            let is_forced = request.is_forced;
            member.request = Some((request, now));
            if is_forced || member.is_down(now) {
                member.permit(self.response.is_stopped, now);
            }
        } else {
            member.set_service_calls(request.calls);
        }
        Ok(())
    }

    fn note_replacements(&mut self, now: Instant) {
        let mut later = Vec::<&Member>::new();
        for member in self.members.values_mut().rev() {
            if member.ended.is_none() {
                later.push(member);
            } else if later.iter().any(|it| it.replaces(member, now)) {
                member.is_outdated = true;
            }
        }
    }

    pub fn forget_ended(&mut self, now: Instant) {
        self.note_replacements(now);
        self.members
            .values_mut()
            .for_each(|it| it.expire_request(now));
        let ended = self
            .members
            .iter()
            .filter_map(|(key, it)| Some((it.is_listed(), it.ended?, *key)));
        for (index, (_, time, key)) in BTreeSet::from_iter(ended).into_iter().rev().enumerate() {
            if index >= ENDED_MAX || now - time >= ENDED_LIFETIME {
                self.members.remove(&key);
            }
        }
    }

    /// Why `member` is not taking the latest version.
    pub fn waiting(&self, member: &Member) -> Option<String> {
        if member.ended.is_none() && member.offered().as_ref() != Some(&self.version) {
            let reason = match self.audience {
                Audience::Unchanged => "the node has restarted, and its config may be out of date",
                _ => "another instance tries the version first",
            };
            return Some(self.error().map_or(reason, String::as_str).to_owned());
        }
        let reason = &self.response.waiting;
        (member.phase() == Phase::Waiting && !reason.is_empty()).then(|| reason.clone())
    }

    /// The fields of a request that describe the group.
    pub fn request(&self, now: Instant) -> CoordinateRequest {
        let instances = self
            .members
            .values()
            .map(|it| it.to_api(self.rules.min_healthy_time, now));
        let mut instances: Vec<_> = instances.collect();
        if instances.len() > REPORTED_MAX {
            // The one with the permit is among those that have restarted last or are next.
            let next = instances.iter().position(|it| it.phase() == Phase::Waiting);
            instances.drain(
                ..next
                    .unwrap_or(instances.len())
                    .saturating_sub(REPORTED_MAX / 2),
            );
            instances.truncate(REPORTED_MAX);
        }
        let states = self.members.values().filter_map(|it| it.state.as_ref());
        let stop_time = states.map(|it| it.stop_time).fold(STOP_TIME, Duration::max);
        let mut trial_time = self.rules.start_timeout + self.rules.min_healthy_time;
        if self.members.values().any(Member::expects_verdict) {
            trial_time += TRAFFIC_CHECK_TIME;
        }
        let timeout = stop_time.saturating_add(trial_time);
        CoordinateRequest {
            config_revision: self.config_revision,
            version: self.version.clone(),
            timeout_ms: u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX),
            instances,
            ..CoordinateRequest::default()
        }
    }

    /// Takes the response to `request`. The next request returns a permit that comes too late.
    pub fn accept(
        &mut self,
        request: &CoordinateRequest,
        response: &CoordinateResponse,
        now: Instant,
    ) {
        if request.version != self.version {
            return;
        }
        self.response = response.clone();
        self.history.is_stopped = response.is_stopped;
        let permitted = self
            .members
            .values_mut()
            .find(|it| it.id == response.permitted);
        if let Some(member) = permitted.filter(|it| it.phase() == Phase::Waiting) {
            member.permit(response.is_stopped, now);
        }
        // Reported again, a failure would return after a replacement has resolved it.
        for failed in request
            .instances
            .iter()
            .filter(|it| it.was_restarted && has_failed(it))
        {
            for member in self.members.values_mut().filter(|it| it.id == failed.id) {
                member.was_restarted = false;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use service_local::protocol::SettingsPhase;

    use super::*;

    impl Group {
        fn change(&mut self, version: &str, audience: Audience) {
            let settings = Settings {
                version: Some(version.into()),
                ..Settings::default()
            };
            self.set_latest(version, Ok(Arc::new(settings)));
            self.audience = audience;
        }

        fn member(&mut self, pid: u32) -> &mut Member {
            let open = serde_json::from_str(r#"{"namespace":"a","service":"b"}"#).unwrap();
            self.members
                .entry(pid.into())
                .or_insert_with(|| Member::new(&open, pid, 0, Instant::now()))
        }

        fn set(&mut self, pid: u32, offered: &str, phase: SettingsPhase) {
            self.member(pid).set_state(
                SettingsState {
                    offered: Some(offered.into()),
                    phase,
                    ..SettingsState::default()
                },
                Instant::now(),
            );
        }

        fn offers(&mut self) -> String {
            self.distribute();
            self.members.values().filter_map(Member::offered).collect()
        }
    }

    #[test]
    fn a_canary_that_crashed_has_no_successor() {
        let mut group = Group::default();
        group.change("a", Audience::All);
        group.member(1);
        group.member(2);
        assert_eq!(group.offers(), "aa");
        group.set(1, "a", SettingsPhase::Current);
        group.set(2, "a", SettingsPhase::Current);
        group.change("b", Audience::Canary);
        assert_eq!(group.offers(), "ba");
        group.set(
            1,
            "b",
            SettingsPhase::Failed {
                reason: String::new(),
            },
        );
        group.member(1).ended = Some(Instant::now());
        group.member(3);
        assert_eq!(group.offers(), "baa");

        group.change("a", Audience::All);
        group.change("b", Audience::Canary);
        assert_eq!(group.offers(), "bba");
        group.audience = Audience::All;
        assert_eq!(group.offers(), "bbb");
    }

    #[test]
    fn a_crash_is_listed_until_a_replacement_has_run_its_version() {
        let mut group = Group::default();
        let reason = String::new();
        group.set(1, "b", SettingsPhase::Current);
        group.set(2, "b", SettingsPhase::Failed { reason });
        group.member(2).ended = Some(Instant::now());
        for (pid, version, seconds, is_listed) in
            [(3, "a", 20, true), (4, "b", 0, true), (4, "b", 20, false)]
        {
            group.set(pid, version, SettingsPhase::Current);
            group.note_replacements(Instant::now() + Duration::from_secs(seconds));
            assert_eq!(group.members[&2].is_listed(), is_listed);
        }
    }

    #[test]
    fn a_restarted_node_keeps_its_canary() {
        let mut group = Group::default();
        group.change("b", Audience::Unchanged);
        group.set(1, "a", SettingsPhase::Current);
        assert_eq!(group.offers(), "a");
        group.set(2, "b", SettingsPhase::Trying);
        group.audience = Audience::Canary;
        assert_eq!(group.offers(), "ab");
    }

    #[test]
    fn new_commands_learn_that_the_fall_back_needs_its_old_secrets() {
        let mut group = Group::default();
        group.change("a", Audience::All);
        group.member(1);
        group.member(2);
        group.distribute();
        let state = SettingsState {
            offered: Some("a".into()),
            ..SettingsState::default()
        };
        let failed = SettingsState {
            needs_old_secrets: true,
            ..state.clone()
        };
        group.report(1, failed, Instant::now());
        group.report(2, state, Instant::now());
        assert!(group.member(2).offer.borrow().history.needs_old_secrets);
        group.change("b", Audience::All);
        group.distribute();
        assert!(!group.member(2).offer.borrow().history.needs_old_secrets);
    }

    #[test]
    fn without_its_secrets_a_version_reaches_no_command() {
        let mut group = Group::default();
        group.change("a", Audience::All);
        group.member(1);
        group.distribute();
        group.set_latest("b", Err("no key".into()));
        group.member(2);
        assert_eq!(group.offers(), "a");
        assert_eq!(group.waiting(&group.members[&2]).unwrap(), "no key");
        group.change("b", Audience::All);
        assert_eq!(group.offers(), "bb");
    }
}
