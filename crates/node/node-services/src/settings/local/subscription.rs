//! One session's reports about its command.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use mesh_report::event::{Event, EventKind};
use mesh_report::view::Severity;
use proxy_config::compiled::ResourceName;
use service_local::protocol::{SettingsPhase, SettingsState};
use service_settings::deploy::{CallCounts, Outcome};
use service_settings::group::Group;
use service_settings::member::{Condition, Member, Offer};
use tokio::sync::watch;

use super::{LocalSettings, title};

/// A session's place among the members.
pub struct Subscription {
    pub(super) settings: LocalSettings,
    pub(super) service: ResourceName,
    pub(super) key: u64,
    pub offers: watch::Receiver<Offer>,
}

impl Subscription {
    /// Why the session has no offer.
    pub fn error(&self) -> Option<String> {
        self.settings.groups().get(&self.service)?.error().cloned()
    }

    pub fn report(&self, state: Option<SettingsState>, is_draining: bool) {
        self.update(|member| {
            member.is_draining = is_draining;
            state
        });
    }

    pub(crate) fn set_condition(&self, condition: Condition) {
        self.update(|member| {
            member.set_condition(condition, Instant::now());
            None
        });
    }

    /// The least time for the trial of the command that `started` then, if it awaits a verdict.
    pub(crate) fn trial_time(&self, started: Instant) -> Option<Duration> {
        let groups = self.settings.groups();
        let group = groups.get(&self.service)?;
        let member = group.members.get(&self.key)?;
        member
            .awaits_verdict(started)
            .then(|| group.min_healthy_time())
    }

    /// The calls to each instance of the Service, by its id.
    pub(crate) fn service_calls(&self) -> BTreeMap<String, CallCounts> {
        let groups = self.settings.groups();
        let member = (groups.get(&self.service)).and_then(|it| it.members.get(&self.key));
        member.map_or_else(BTreeMap::new, Member::service_calls)
    }

    pub(crate) fn set_verdict(&self, result: Result<(), String>) {
        self.update(|member| {
            member.set_verdict(result);
            None
        });
    }

    /// Records that the holder has gone without ending its session.
    pub(crate) fn lose(&self) {
        self.update(|member| {
            let state = member.state.clone().filter(|_| member.is_trying())?;
            let reason = "its connection to the node ended unexpectedly".to_owned();
            Some(SettingsState {
                phase: SettingsPhase::Failed { reason },
                ..state
            })
        });
    }

    pub(super) fn set_state(&self, group: &mut Group, state: SettingsState) {
        let Member {
            id, state: before, ..
        } = &group.members[&self.key];
        let record = |text: &str| {
            self.settings.record(
                &self.service,
                format!("an instance on {} ({id}) {text}", self.settings.0.node.name),
            )
        };
        if state.was_killed && before.iter().any(|it| !it.was_killed) {
            record("did not stop in time, and was killed");
        }
        if let Some(report) = &state.late_exit
            && before.iter().any(|it| it.late_exit.is_none())
        {
            record(&format!("was restarted: {}", report.escape_debug()));
        }
        self.settings.0.learned.notify_one();
        if group.report(self.key, state, Instant::now()) {
            let member = &group.members[&self.key];
            let (service, shared, instance) = (&self.service, &self.settings.0, &member.id);
            let version = member.state.as_ref().and_then(|it| it.offered.as_deref());
            let (version, error) = (
                version.unwrap_or_default(),
                member.failure().unwrap_or_default(),
            );
            shared.failures.inc();
            tracing::error!(%service, %instance, %version, %error, "an instance failed on its settings");
            let (node, title) = (&shared.node.name, title(version));
            let message = format!("an instance on {node} ({instance}) failed on {title}: {error}");
            self.settings.record(service, message);
        }
    }

    /// `change` returns the new state, if there is one.
    fn update(&self, change: impl FnOnce(&mut Member) -> Option<SettingsState>) {
        if let Some(group) = self.settings.groups().get_mut(&self.service)
            && let Some(member) = group.members.get_mut(&self.key)
        {
            if let Some(state) = change(member) {
                self.set_state(group, state);
            }
            if let Some(member) = group.members.get_mut(&self.key)
                && let Some(outcome) = member.conclude_deploy()
            {
                self.record_deploy(&member.id, outcome);
            }
            self.settings.0.changed.notify_one();
        }
    }

    fn record_deploy(&self, id: &str, outcome: Outcome) {
        let shared = &self.settings.0;
        let author = outcome.author.as_deref().unwrap_or("an unknown user");
        let release = outcome.release.as_deref().unwrap_or("a release");
        let text = format!("{author} deployed {release} on {} ({id})", shared.node.name);
        let event = |text| Event::new(EventKind::Deploy, &self.service, text);
        let event = match outcome.failure {
            Some(reason) => {
                event(format!("{text}, and it failed: {reason}")).with_severity(Severity::Warning)
            }
            None => event(text),
        };
        shared
            .events
            .record(event.in_namespace(Some(&self.service.namespace)));
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.update(|member| {
            member.end(Instant::now());
            None
        });
        // Its holder may have opened the next session already.
        if let Some(group) = self.settings.groups().get_mut(&self.service)
            && let Some(member) = group.members.remove(&self.key)
            && group.members.values().all(|it| it.id != member.id)
        {
            group.members.insert(self.key, member);
        }
    }
}
