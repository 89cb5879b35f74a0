//! The Settings of the commands and containers on this node. They follow the active config, and so
//! need no store.

mod subscription;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use control_api::service::restart_instance::Phase;
use control_api::service::{CoordinateRequest, CoordinateResponse};
use mesh_report::event::{Event, EventKind};
use mesh_report::view::Severity;
use model::ConfigRevision;
use model::reason::is_last_instance_held;
use node_base::blocking;
use node_base::options::NodeOptions;
use node_base::state::active_config::ActiveConfig;
use node_base::state::event_log::EventLog;
use node_trust::secrets::data_keys::DataKeys;
use parking_lot::{Mutex, MutexGuard};
use prometheus_client::metrics::counter::Counter;
use proxy_config::compiled::ResourceName;
use service_local::protocol::{History, Settings, SettingsState};
use service_settings::group::{Audience, Group};
use service_settings::member::{Member, RestartRequest};
use telemetry::Registry;
use tokio::sync::{Notify, watch};
use tokio::time::sleep;

pub(crate) use self::subscription::Subscription;
use super::saved::{Record, Saved};
use super::values::open;
use crate::instances::RESUME_TIME;
use crate::permission::{self, Candidate, LocalUser};

/// How often a Secret that could not be opened is tried again, and a missing canary is chosen.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// The Settings of this node's sessions. Clones share them.
#[derive(Clone)]
pub struct LocalSettings(Arc<Shared>);

struct Shared {
    node: Candidate,
    saved: Mutex<Saved>,
    /// A history may have changed.
    learned: Notify,
    active: watch::Receiver<Arc<ActiveConfig>>,
    keys: DataKeys,
    events: EventLog,
    failures: Counter,
    started: Instant,
    groups: Mutex<BTreeMap<ResourceName, Group>>,
    /// The versions of all Services, so that a new group recognizes a rollback.
    seen: Mutex<BTreeMap<ResourceName, History<Arc<Settings>>>>,
    next_key: AtomicU64,
    changed: Notify,
}

impl LocalSettings {
    pub fn new(
        options: &NodeOptions,
        active: watch::Receiver<Arc<ActiveConfig>>,
        keys: DataKeys,
        events: EventLog,
    ) -> Self {
        let saved = Saved::load(&options.data_dir, keys.clone());
        let mut groups = BTreeMap::<_, Group>::new();
        for (service, record) in saved.records.clone() {
            let group = groups.entry(service).or_default();
            (group.user, group.history) = (record.user, record.history);
            group.config_revision = active.borrow().revision().0;
        }
        Self(Arc::new(Shared {
            node: Candidate {
                name: options.name.clone(),
                labels: options.target().labels,
            },
            saved: Mutex::new(saved),
            learned: Notify::new(),
            active,
            keys,
            events,
            failures: Counter::default(),
            started: Instant::now(),
            groups: Mutex::new(groups),
            seen: Mutex::default(),
            next_key: AtomicU64::new(0),
            changed: Notify::new(),
        }))
    }

    /// The running commands and containers that take Settings, even if their Service has none, and
    /// those that have recently crashed on the current version.
    pub(super) fn visit(&self, mut visit: impl FnMut(&ResourceName, &Group, &Member)) {
        for (service, group) in self.groups().iter_mut() {
            // A report must not be older than the config revision that it names.
            self.refresh(service, group);
            let listed = group.members.values().filter(|it| it.is_listed());
            listed.for_each(|member| visit(service, group, member));
        }
    }

    /// The Services that have an open session.
    pub(super) fn running_services(&self) -> Vec<String> {
        let groups = self.groups();
        let is_running = |group: &Group| group.members.values().any(|it| it.ended.is_none());
        let running = groups.iter().filter(|(_, group)| is_running(group));
        running.map(|(service, _)| service.to_string()).collect()
    }

    /// Takes a request of `skein restart` for the instance with this id.
    pub fn request_restart(
        &self,
        service: &ResourceName,
        id: &str,
        request: RestartRequest,
    ) -> Result<(), String> {
        let mut groups = self.groups();
        let group = groups
            .get_mut(service)
            .ok_or("the instance is not running")?;
        self.0.changed.notify_one();
        group.request_restart(id, request, Instant::now())
    }

    /// One line for each Service whose Settings cannot reach its instances.
    pub fn problems(&self) -> Vec<String> {
        let problem = |(service, group): (&ResourceName, &Group)| {
            let reason = group.members.values().find_map(|it| group.waiting(it))?;
            let response = &group.response;
            // A member that has not been offered the version waits for something else.
            let is_held =
                reason == response.waiting && (response.is_held || is_last_instance_held(&reason));
            let is_stuck = is_held || response.is_stopped || group.error().is_some();
            is_stuck.then(|| {
                format!(
                    "the instances of {service} do not take {}: {reason}",
                    title(&group.version)
                )
            })
        };
        self.groups().iter().filter_map(problem).collect()
    }

    /// One line for each instance for which `skein restart` has not worked, or that has exited
    /// since a change.
    pub fn instance_failures(&self) -> Vec<String> {
        let mut lines = Vec::new();
        self.visit(|service, _, member| {
            let Some(state) = &member.state else { return };
            let subject = format!("an instance of {service} ({})", member.id);
            lines.extend(state.restart_failure.iter().map(|it| {
                let remedy = "fix the release, and run `skein restart`";
                format!("{subject} does not run its current release: {it}; {remedy}")
            }));
            lines.extend(state.late_exit.iter().map(|it| format!("{subject}: {it}")));
        });
        lines
    }

    pub fn register(&self, registry: &mut Registry) {
        let help = "Times that an instance on this node crashed or stayed unhealthy on a version \
                    of its Settings, or refused it";
        registry.register(
            "skein_service_settings_failures",
            help,
            self.0.failures.clone(),
        );
    }

    /// Whether a command that already runs may be offered another version than a new one.
    pub(crate) fn is_selective(&self, service: &ResourceName) -> bool {
        self.audience(&self.0.active.borrow(), service) != Audience::All
    }

    /// Adds a session that may run the Service. It has a `state` if its command already runs.
    pub fn subscribe(
        &self,
        service: &ResourceName,
        member: Member,
        state: Option<SettingsState>,
    ) -> Subscription {
        let subscription = Subscription {
            settings: self.clone(),
            service: service.clone(),
            key: self.0.next_key.fetch_add(1, Ordering::Relaxed),
            offers: member.offer.subscribe(),
        };

        let mut groups = self.groups();
        let group = groups.entry(service.clone()).or_insert_with(|| {
            let mut group = Group::default();
            group.user = user_of(&self.0.active.borrow(), service);
            group.config_revision = self.0.active.borrow().revision().0;
            group.history = self.0.seen.lock().get(service).cloned().unwrap_or_default();
            group
        });
        group
            .members
            .retain(|_, it| it.id != member.id || it.ended.is_none());
        self.refresh(service, group);
        group.members.insert(subscription.key, member);
        if let Some(state) = state {
            subscription.set_state(group, state);
        }
        self.refresh(service, group);
        subscription
    }

    /// Follows the config. Never returns.
    pub async fn run(self) {
        let mut active = self.0.active.clone();
        active.mark_changed();
        let mut noted = ConfigRevision::default();
        loop {
            self.groups().retain(|service, group| {
                self.refresh(service, group);
                group.forget_ended(Instant::now());
                !group.members.is_empty() || !group.history.is_empty()
            });
            self.0.changed.notify_one();
            tokio::select! {
                Ok(()) = active.changed() => noted = self.note_versions(noted),
                () = sleep(REFRESH_INTERVAL) => {}
            }
        }
    }

    /// Follows the changes after revision `noted`, and returns the active revision.
    fn note_versions(&self, noted: ConfigRevision) -> ConfigRevision {
        let active = Arc::clone(&self.0.active.borrow());
        let config = &active.compiled.config;
        let mut seen = self.0.seen.lock();
        seen.retain(|service, _| config.settings.get(service).is_some());
        for settings in config.settings.values() {
            let history = seen.entry(settings.service.clone()).or_default();
            if active.last_rollback > noted {
                history.note_rollback(Some(&settings.version));
            }
            history.want(Some(&settings.version));
        }
        active.revision()
    }

    /// Keeps the histories on disk. Never returns.
    pub async fn save(self) {
        let mut is_failing = false;
        loop {
            let record = |it: &Group| Record {
                user: it.user.clone(),
                history: it.history.clone(),
            };
            let records = (self.groups().iter())
                .filter(|it| !it.1.history.is_empty())
                .map(|(service, group)| (service.clone(), record(group)))
                .collect();
            if !self.0.saved.lock().is_current(&records) {
                let shared = Arc::clone(&self.0);
                let result = blocking::run(move || shared.saved.lock().save(records)).await;
                if let (Err(error), false) = (&result, is_failing) {
                    tracing::error!(%error, "failed to save the settings that have worked");
                }
                is_failing = result.is_err();
            }
            let _ = tokio::time::timeout(REFRESH_INTERVAL, self.0.learned.notified()).await;
        }
    }

    /// Waits until [`Self::requests`] may have changed, for at most [`REFRESH_INTERVAL`].
    pub(super) async fn changed(&self) {
        self.0.changed.notified().await;
    }

    pub(super) fn requests(&self) -> BTreeMap<ResourceName, CoordinateRequest> {
        self.groups()
            .iter()
            .filter(|(_, group)| !group.members.is_empty())
            .map(|(service, group)| (service.clone(), group.request(Instant::now())))
            .collect()
    }

    pub(super) fn accept(
        &self,
        service: &ResourceName,
        request: &CoordinateRequest,
        response: &CoordinateResponse,
    ) {
        if let Some(group) = self.groups().get_mut(service) {
            let was_stopped = group.response.is_stopped;
            group.accept(request, response, Instant::now());
            let (version, instance) = (&request.version, &response.permitted);
            if !instance.is_empty() {
                tracing::info!(%service, %instance, %version, "an instance may restart");
            }
            // A late exit stops a version that may have no restart left.
            let is_behind = |it: &Member| it.phase() != Phase::Current && !it.has_exited_late();
            if group.response.is_stopped && !was_stopped && group.members.values().any(is_behind) {
                let error = &response.waiting;
                tracing::warn!(%service, %version, %error, "restarts for new settings have stopped");
                self.record(
                    service,
                    format!("restarts for {} have stopped: {error}", title(version)),
                );
            }
        }
    }

    /// Records why no server has responded, unless a failure has stopped the version anyway.
    pub(super) fn set_unavailable(&self, service: &ResourceName, error: &str) {
        if let Some(group) = self
            .groups()
            .get_mut(service)
            .filter(|it| !it.response.is_stopped)
        {
            group.response.waiting = format!("the restart needs the store: {error}");
            group.response.is_held = false;
        }
    }

    /// Moves `group` to the active config. The Secrets of a version are opened once.
    fn refresh(&self, service: &ResourceName, group: &mut Group) {
        let active = Arc::clone(&self.0.active.borrow());
        let config = &active.compiled.config;
        let user = user_of(&active, service);
        let may_run = permission::check(config, service, &self.0.node, &LocalUser::root()).is_ok();
        // Earlier Secrets do not pass to another user, or stay on a node that has lost the Service.
        if !may_run || group.user != user {
            if active.mesh_id.is_none() {
                return;
            }
            (group.user, group.history) = (user, History::default());
        }
        let source = active.compiled.config.settings.get(service);
        let version = source.map_or("", |it| &*it.version);
        if group.version != version {
            // If the node has skipped revisions, any rollback among them may be the cause.
            group.is_rollback = active.last_rollback.0 > group.config_revision;
            if group.is_rollback {
                group.history.note_rollback(source.map(|it| &*it.version));
            }
        }
        if group.version != version || !matches!(group.latest, Some(Ok(_))) {
            let latest = source.map(|it| open(it, &self.0.keys)).transpose();
            if let Some(error) = latest
                .as_ref()
                .err()
                .filter(|it| group.error() != Some(*it))
            {
                tracing::error!(%service, %version, %error, "failed to open the Secrets of settings");
                self.record(
                    service,
                    format!(
                        "{} cannot open {}: {error}",
                        self.0.node.name,
                        title(version)
                    ),
                );
            }
            let latest = latest.map(|it| Settings {
                is_rollback: group.is_rollback,
                ..it.unwrap_or_default()
            });
            group.set_latest(version, latest.map(Arc::new));
        }
        group.config_revision = active.revision().0;
        group.audience = self.audience(&active, service);
        group.distribute();
    }

    fn audience(&self, active: &ActiveConfig, service: &ResourceName) -> Audience {
        match active.canaries.contains(service) {
            // The node may have stopped before it had saved the version that its commands run.
            _ if active.is_from_disk && active.hold.is_none() => Audience::Unchanged,
            // The canary may be yet to reconnect.
            true if self.0.started.elapsed() < RESUME_TIME => Audience::Unchanged,
            true => Audience::Canary,
            false => Audience::All,
        }
    }

    fn record(&self, service: &ResourceName, message: String) {
        let event = Event::new(EventKind::Config, service, message);
        self.0.events.record(event.with_severity(Severity::Warning));
    }

    fn groups(&self) -> MutexGuard<'_, BTreeMap<ResourceName, Group>> {
        self.0.groups.lock()
    }
}

fn user_of(active: &ActiveConfig, service: &ResourceName) -> Option<String> {
    let service = active.compiled.config.services.get(service)?;
    service.user.as_ref().map(ToString::to_string)
}

fn title(version: &str) -> String {
    match version {
        "" => "the removal of the settings".to_owned(),
        version => format!("settings {version}"),
    }
}
