//! The version of its Settings that each of a node's instances runs.

use serde::{Deserialize, Serialize};

/// One command or container, whether or not it is registered. It contains no value of a setting.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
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
}

/// How far an instance is with the version that it was offered.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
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
    /// A state of a later release.
    #[default]
    #[serde(other)]
    Unknown,
}
