//! The messages about a Service's Settings.
//!
//! The holder outlives its node, so it is the authority on what its command runs.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::history::Proof;

/// One version of a Service's Settings. The default is that of a Service without any.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// `None` if the Service has no Settings. The holder then keeps the previous `on_change` and
    /// durations.
    pub version: Option<String>,
    /// The variables, by name.
    pub env: BTreeMap<String, SettingBytes>,
    /// The files, by relative path.
    pub files: BTreeMap<String, SettingBytes>,
    /// How a running command takes this version.
    pub on_change: OnChange,
    /// How long the instance may take to become healthy.
    pub start_timeout: Duration,
    /// How long it must then stay healthy.
    pub min_healthy_time: Duration,
    /// A digest of each Secret value in it. Release 0.4 neither sent nor saved them.
    #[serde(default)]
    pub secrets: Option<BTreeSet<SettingBytes>>,
    /// Which variables and files have Secret values. Release 0.6 neither sent nor saved that.
    #[serde(default)]
    pub secret_sources: SecretSources,
    /// A command that has been healthy with it never falls back.
    #[serde(default)]
    pub is_final: bool,
    /// A rollback has restored it.
    #[serde(default)]
    pub is_rollback: bool,
}

/// A digest of the definition of each variable and file that uses a Secret. If two versions have the
/// same digest but different bytes, then only the Secret has changed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretSources {
    /// The variables, by name.
    pub env: BTreeMap<String, u64>,
    /// The files, by relative path.
    pub files: BTreeMap<String, u64>,
}

/// A value, which may be secret. It travels in base64.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SettingBytes(pub Vec<u8>);

impl fmt::Debug for SettingBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("<redacted>")
    }
}

impl Serialize for SettingBytes {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&BASE64_STANDARD.encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for SettingBytes {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let bytes = BASE64_STANDARD.decode(String::deserialize(deserializer)?);
        let invalid = |_| serde::de::Error::custom("a value is not in base64");
        bytes.map(Self).map_err(invalid)
    }
}

/// How a running command takes a new version.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OnChange {
    /// It is restarted, once the node permits that.
    #[default]
    Restart,
    /// Its files are replaced, and it gets this signal, such as `HUP`.
    Signal(String),
    /// Its files are replaced.
    None,
}

/// Which version a command runs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SettingsState {
    /// The last version that the command has taken in full.
    pub running: Option<String>,
    /// The version that the phase is about: the latest, or the one for which the command is being
    /// stopped.
    pub offered: Option<String>,
    /// How far the command is with `offered`.
    pub phase: SettingsPhase,
    /// The last version that has worked for the command.
    pub proof: Option<Proof>,
    /// It uses an earlier version because `offered` has failed, and so should later commands.
    pub is_blamed: bool,
    /// That version has failed with the current values of its Secrets, so it has the earlier ones.
    pub needs_old_secrets: bool,
    /// It has no port, and does not run or fails its probe command.
    pub is_down: bool,
    /// It is being stopped, or was started again and is still on trial.
    pub is_restarting: bool,
    /// Its last stop needed SIGKILL.
    pub was_killed: bool,
    /// How many [`RestartOrder`]s the holder has taken; `None` if it takes none.
    pub restarts: Option<u32>,
    /// Why the last of those did not work.
    pub restart_failure: Option<String>,
    /// Reports an exit soon after a finished change, with the command that undoes the change.
    pub late_exit: Option<String>,
    /// The same without that command. A holder of 0.6 does not send it.
    pub late_exit_cause: Option<String>,
    /// The command's working directory, with its links resolved.
    pub release: Option<String>,
    /// Some of the variables that it cannot get, because it is a container.
    pub undelivered: Vec<String>,
    /// How long the holder may take to drain and stop it.
    pub stop_time: Duration,
}

/// Restarts a command although its settings may be unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestartOrder {
    /// The holder ignores the order unless this is its [`SettingsState::restarts`].
    pub restarts: u32,
    /// It starts with the version that it was offered, and otherwise with the one that it has.
    pub takes_offer: bool,
    /// Its trial lasts until the node sends a [`Verdict`], or the session ends.
    #[serde(default)]
    pub awaits_verdict: bool,
}

/// What the calls to a command show about the release that a [`RestartOrder`] has started.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verdict {
    /// As in the order.
    pub restarts: u32,
    /// Why the command must return to its previous release, if it must.
    pub failure: Option<String>,
}

/// How far a command is with the version that it was offered.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum SettingsPhase {
    /// It runs that version.
    #[default]
    Current,
    /// It waits for the permit to restart.
    WantsRestart,
    /// It is being restarted or was signalled, and has not been healthy for `min_healthy_time`.
    Trying,
    /// It has the files, but takes the version in full only at its next start.
    AwaitsStart,
    /// It crashed or stayed unhealthy, or its machine refuses the version.
    Failed {
        /// Contains no value.
        reason: String,
    },
}
