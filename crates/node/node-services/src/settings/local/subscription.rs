//! One session's reports about its command.

use std::time::Instant;

use proxy_config::compiled::ResourceName;
use service_local::protocol::{SettingsPhase, SettingsState};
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
        if state.restart_failure.is_some() && before.iter().any(|it| it.restart_failure.is_none()) {
            record("failed after `skein restart`");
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
            self.settings.0.changed.notify_one();
        }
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
