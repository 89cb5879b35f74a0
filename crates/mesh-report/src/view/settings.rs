//! The Settings of a service and the progress of its instances, as a part of several views.

use serde::{Deserialize, Serialize};

use crate::report::{InstanceSettings, SettingsState};

/// The Settings of one service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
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
#[serde(default)]
pub struct SettingsRow {
    /// The node that runs it.
    pub node: String,
    /// What that node reports. An instance that was not offered `wanted` yet is `waiting` here.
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
        let (node, mut report) = (node.to_owned(), report.clone());
        if report.state == SettingsState::Current && is_behind {
            report.state = SettingsState::Waiting;
        }
        Some(Self { node, report })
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
