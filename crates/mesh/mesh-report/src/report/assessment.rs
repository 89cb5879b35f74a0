//! A proposed change as a node receives it, and its impact on the traffic of all nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use model::ConfigRevision;
use serde::{Deserialize, Serialize};

use super::impact::{Effect, InstanceImpact};

/// A config change that is not committed. It has no private keys.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Proposal {
    /// The oldest config to which the node may apply the change.
    pub revision_min: ConfigRevision,
    /// The new JSON of each changed resource, by key; `None` deletes it.
    pub changes: BTreeMap<String, Option<String>>,
    /// How long the node may spend on connecting to endpoints that take over traffic.
    pub connect_time: Duration,
}

/// What a change would do to the recent traffic of the mesh.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Impact {
    /// How long traffic stays in the samples.
    pub window_secs: u64,
    /// The estimated requests and connections of the nodes that were judged.
    pub total: u64,
    /// The number of those nodes.
    pub nodes: u64,
    /// The traffic that would be handled differently: by effect, and then the largest first.
    pub rows: Vec<MergedRow>,
    /// The rows that were cut off at the end of the list.
    pub omitted_rows: u64,
    /// The instances that would get other settings.
    pub instances: Vec<InstanceImpact>,
    /// The nodes whose traffic was not replayed.
    pub not_judged: Vec<NotJudged>,
    /// The changed fields that nothing has exercised.
    pub not_judged_fields: Vec<NotJudgedField>,
    /// The access that the change opens, with grants last.
    pub access: Vec<AccessRow>,
    /// The rows that were cut off at the end of `access`.
    pub omitted_access: u64,
    /// The ids of `--accept` that match a row.
    pub accepted: BTreeSet<String>,
    /// The ids of the listed rows that refuse a staged change until they are accepted.
    pub unaccepted: BTreeSet<String>,
    /// Rows that were cut off refuse it too.
    pub omits_unaccepted: bool,
    /// Nearly all traffic would fail, so those rows refuse the change although it is not staged.
    pub outage: bool,
    /// The change opens access to resources that the caller may not change.
    pub opens_other_namespaces: bool,
    /// The rows cover only the namespaces that the caller may read.
    pub limited: bool,
    /// Traffic of the other namespaces would fail. A dry run never reports this.
    pub fails_other_namespaces: bool,
}

/// Traffic that the change affects in one way, on any node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "ImpactRow"))]
#[serde(default)]
pub struct MergedRow {
    /// Its name for `--accept`. Empty unless the traffic would fail.
    pub id: String,
    /// Its part of [`Impact::total`], from 0 to 1.
    pub share: f64,
    /// The estimated requests or connections.
    pub count: u64,
    /// Such as `GET shop.example.com/cart`. It has clients' text.
    pub traffic: String,
    /// Such as `404 (was Cluster/cart)`.
    pub outcome: String,
    /// Whether the traffic would still succeed.
    pub effect: Effect,
    /// The nodes that had this traffic.
    pub nodes: Vec<String>,
}

/// Access that a change opens.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct AccessRow {
    /// Its name for `--accept`.
    pub id: String,
    /// Such as `shop.example.com/admin`.
    pub subject: String,
    /// Such as `no longer needs a login (filter oidc was removed)`.
    pub text: String,
    /// The resource that is opened, as `Kind/name` or `Kind/namespace/name`.
    pub resource: String,
    /// The resource's namespace.
    pub namespace: String,
    /// Only a named caller gains access, which needs no acceptance.
    pub grant: bool,
}

/// A changed field that nothing has exercised.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct NotJudgedField {
    /// `Kind/name` or `Kind/namespace/name`.
    pub resource: String,
    /// The resource's namespace.
    pub namespace: String,
    /// The path of the field; empty for the whole resource.
    pub path: String,
    /// Why it was not judged.
    pub reason: String,
}

/// Nodes whose traffic was not replayed for one reason.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct NotJudged {
    /// A text that can follow a node's name, such as "is down".
    pub reason: String,
    /// Their names.
    pub nodes: Vec<String>,
}

/// A change and its impact, as the server that received it remembers them.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Assessment {
    /// When it was made, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The author of the change.
    pub author: String,
    /// The author's message.
    pub message: String,
    /// The first of the changed resources.
    pub resources: Vec<String>,
    /// The number of changed resources.
    pub resource_count: usize,
    /// What became of the change.
    pub result: AssessmentResult,
    /// Its version, if it was committed.
    pub version: Option<u64>,
    /// The impact on all namespaces.
    pub impact: Impact,
}

/// What became of an assessed change.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum AssessmentResult {
    /// It was only a dry run.
    #[default]
    DryRun,
    /// It was refused for its impact.
    Refused,
    /// It fails traffic or opens access, and its author accepted that.
    Accepted,
    /// It was committed.
    Committed,
}

impl Impact {
    /// Whether traffic that succeeds today would fail or be redirected.
    pub fn fails(&self) -> bool {
        self.fails_other_namespaces || self.rows.iter().any(|row| row.effect == Effect::Fails)
    }

    /// Whether a protection would be removed, bypassed or opened to everyone.
    pub fn opens(&self) -> bool {
        self.opens_other_namespaces || self.access.iter().any(|row| !row.grant)
    }

    /// The title of the table.
    pub fn heading(&self) -> String {
        let minutes = self.window_secs / 60;
        format!("Impact on the traffic of the last {minutes} minutes")
    }
}

impl MergedRow {
    /// The share, such as `61 %` or `0.4 %`. It is never rounded to none or all.
    pub fn share_text(&self) -> String {
        match self.share * 100.0 {
            ..0.1 => "<0.1 %".to_owned(),
            percent @ ..9.95 => format!("{percent:.1} %"),
            percent @ ..100.0 => format!("{:.0} %", percent.min(99.0)),
            _ => "100 %".to_owned(),
        }
    }
}
