//! The Settings of a service and the progress of its instances, as a part of several views.

use serde::{Deserialize, Serialize};

/// The Settings of one service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct ServiceSettings {
    /// The resource, as `Settings/namespace/name`; `None` if it was deleted, or is not rolled out to
    /// the responding node.
    pub resource: Option<String>,
    /// The version in the responding node's config.
    pub version: Option<String>,
    /// The instances that take settings, by node, including those that are not registered.
    pub instances: Vec<SettingsRow>,
}

/// One instance.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct SettingsRow {
    /// The node that runs it.
    pub node: String,
    /// What that node reports. Here it is `current` only if it has all of `wanted` and is healthy.
    #[serde(flatten)]
    pub report: InstanceSettings,
}

impl SettingsRow {
    /// The row for a node's report; `None` if the instance has nothing to do with Settings, or has
    /// exited with a version that is no longer wanted.
    pub fn new(node: &str, report: &InstanceSettings) -> Option<Self> {
        let versions = [&report.running, &report.offered, &report.wanted];
        let is_behind = report.offered != report.wanted;
        if versions.iter().all(|it| it.is_none()) || (report.has_exited && is_behind) {
            return None;
        }
        Some(Self::of_holder(node, report))
    }

    /// The row for any report.
    pub fn of_holder(node: &str, report: &InstanceSettings) -> Self {
        use SettingsState::{AwaitsStart, Current, Incomplete, Restarting, Unhealthy, Waiting};
        let (node, mut report) = (node.to_owned(), report.clone());
        report.state = match report.state {
            Current if report.offered != report.wanted => Waiting,
            Current | AwaitsStart if !report.undelivered.is_empty() => {
                let names = report.undelivered.join(", ");
                report.reason = Some(format!("a container gets no variables: {names}"));
                Incomplete
            }
            Current if report.is_restarting => Restarting,
            Current if !report.is_healthy => Unhealthy,
            state => state,
        };
        Self { node, report }
    }

    /// The instance in messages, such as `pid 12 on n1`. It is unique within a Service.
    pub fn name(&self) -> String {
        format!("{} on {}", self.report.id, self.node)
    }

    /// Its name, then `predicate`, then the reason if there is one.
    pub fn describe(&self, predicate: &str) -> String {
        match &self.report.reason {
            Some(reason) => format!("{} {predicate} ({reason})", self.name()),
            None => format!("{} {predicate}", self.name()),
        }
    }

    /// A warning if it has exited with the wanted version since that finished.
    pub fn exit_warning(&self) -> Option<String> {
        let report = self.report.late_exit.as_ref();
        let report = report.filter(|_| self.report.offered == self.report.wanted)?;
        Some(format!("{} was restarted: {report}", self.name()))
    }

    /// A warning if its last stop needed SIGKILL.
    pub fn kill_warning(&self) -> Option<String> {
        self.report.was_killed.then(|| {
            format!(
                "{} did not stop in time and was killed; set --stop-signal or --stop-timeout on \
                 its `skein run`",
                self.name()
            )
        })
    }
}

impl ServiceSettings {
    /// The instances in this state.
    pub fn in_state(&self, state: SettingsState) -> impl Iterator<Item = &SettingsRow> {
        self.instances
            .iter()
            .filter(move |it| it.report.state == state)
    }
}

/// One command or container, whether or not it is registered. It contains no value of a setting.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct InstanceSettings {
    /// Its Service, as `namespace/name`.
    pub service: String,
    /// Identifies its holder on the node, such as `pid 12`, also across restarts of the node.
    pub id: String,
    /// The id under which it registers; `None` without a port.
    pub instance: Option<String>,
    /// The last version that it has taken in full.
    pub running: Option<String>,
    /// The version that `state` is about.
    pub offered: Option<String>,
    /// The version in its node's config, which a roll-out may hold back.
    pub wanted: Option<String>,
    /// How far it is with `offered`.
    pub state: SettingsState,
    /// Why it has failed, or what it waits for.
    pub reason: Option<String>,
    /// Whether it passes its probe.
    pub is_healthy: bool,
    /// Whether it has crashed recently, and its holder is gone.
    pub has_exited: bool,
    /// Where it listens; `None` for a worker.
    pub listen: Option<String>,
    /// How many requests of `skein restart` its holder has taken; `None` if it cannot take one, as
    /// with a container or a holder of 0.3.
    pub restarts: Option<u32>,
    /// Why the last such restart did not work.
    pub restart_failure: Option<String>,
    /// Whether the calls after that restart failed no more often than before; `None` if they were
    /// not judged, as by a node of 0.6.
    pub passed_traffic_check: Option<bool>,
    /// Set for 10 minutes if it has exited after a finished change, which it has kept.
    pub late_exit: Option<String>,
    /// The same without its remedy; `None` from a node or a holder of 0.6.
    pub late_exit_cause: Option<String>,
    /// Its working directory, with links resolved; `None` for a container or a holder of 0.4.
    pub release: Option<String>,
    /// Set from when it takes a request or a permit until it has been healthy for
    /// `min_healthy_time`, or has timed out.
    pub is_restarting: bool,
    /// Whether its last stop, for `offered` or for `skein restart`, needed SIGKILL.
    pub was_killed: bool,
    /// The variables that it can never get, because it is a container.
    pub undelivered: Vec<String>,
}

/// How far an instance is with the version that it was offered.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum SettingsState {
    /// It runs that version.
    Current,
    /// It waits for its turn to restart.
    Waiting,
    /// It was restarted or signalled, and has not been healthy for long enough.
    Restarting,
    /// It has the files, and gets the variables at its next start.
    AwaitsStart,
    /// It crashed or stayed unhealthy, or its machine refuses the version.
    Failed,
    /// It runs that version, but fails its probe. Only in views: a node reports `Current`.
    Unhealthy,
    /// It can never get some variables. Only in views: a node reports `AwaitsStart`.
    Incomplete,
    /// A state of a later release.
    #[default]
    #[serde(other)]
    Unknown,
}
