//! The `services` view: which services call each other, and the policy between them.
//!
//! Parameters: `search` (text in a name), `focus` (a service: only its calls), `show` (`all`,
//! `active` or `denied`), `limit` (rows of each kind) and `observed` (`true` fills that field).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::view::common::{Health, Origin, Traffic};
use crate::view::instances::ProbeRow;
use crate::view::keys::ServiceKeys;
use crate::view::settings::ServiceSettings;

/// The services and their calls, with a drawing of the first of them. Lengths are CSS pixels.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Services {
    /// Where the view comes from.
    pub origin: Origin,
    /// The width of the drawing.
    pub width: u32,
    /// The height of the drawing.
    pub height: u32,
    /// The services, and the edge if it is a caller, by name.
    pub services: Vec<ServiceRow>,
    /// Each pair of a caller and a service that a running node has seen, by their names.
    pub calls: Vec<CallRow>,
    /// The number of services and calls that match the query but are over the limit.
    pub omitted: usize,
    /// The kinds of call that were allowed, whatever the other parameters are.
    pub observed: Vec<ObservedRow>,
    /// The Settings of those `services` that have any, by name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub settings: BTreeMap<String, ServiceSettings>,
    /// The keys of those `services` that have any, by name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub keys: BTreeMap<String, ServiceKeys>,
    /// The instances of those `services` whose last probe has failed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub failed_probes: Vec<ProbeRow>,
}

/// A kind of call that at least one node has allowed since it started.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct ObservedRow {
    /// The name of the caller.
    pub caller: String,
    /// The name of the service.
    pub service: String,
    /// `None` stands for any method, and for TCP.
    pub method: Option<String>,
    /// The first segment of the path. `/` is the root path alone, and `None` stands for any path.
    pub path_prefix: Option<String>,
}

/// A service, or the edge.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct ServiceRow {
    /// `name`, `namespace/name` or `edge`.
    pub name: String,
    /// What its instances speak; `None` for the edge, and for a Service that was deleted.
    pub protocol: Option<String>,
    /// The Segments that select it.
    pub segments: Vec<String>,
    /// What happens to a call that matches no rule and crosses no segment.
    pub unmatched: Unmatched,
    /// The first of the rules that apply to it.
    pub rules: Vec<RuleRow>,
    /// The number of further rules.
    pub omitted_rules: usize,
    /// The health of the calls that it receives, by their errors.
    pub health: Health,
    /// The calls that it receives.
    pub traffic: Traffic,
    /// The `[x, y, width, height]` of its box; `None` if it is not in the drawing.
    pub bounds: Option<[u32; 4]>,
}

/// What happens to a call that matches no rule.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Unmatched {
    /// It is allowed.
    #[default]
    Allowed,
    /// It is allowed, and counted by a dry run.
    WouldDeny,
    /// It is denied.
    Denied,
}

/// A rule of an Authorization.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct RuleRow {
    /// Such as `Authorization/api allow[0]`.
    pub name: String,
    /// The Authorization, as `Kind/namespace/name`.
    pub resource: String,
    /// Such as `from: [web], methods: [GET]`.
    pub conditions: String,
    /// Whether the Authorization is in a dry run.
    pub dry_run: bool,
}

/// The calls from one caller to one service, as the receiving nodes counted them. They accept
/// nothing but mutual TLS.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct CallRow {
    /// The name of the caller.
    pub caller: String,
    /// The name of the service.
    pub service: String,
    /// At least degraded while calls are denied.
    pub health: Health,
    /// The recent calls. Denied ones count as client errors.
    pub traffic: Traffic,
    /// The recent calls that were denied.
    pub denied_per_second: f64,
    /// The recent calls that only a dry run would have denied.
    pub would_deny_per_second: f64,
    /// All calls since the nodes started.
    pub total: u64,
    /// Those of them that were denied.
    pub denied: u64,
    /// The reason for a recent denial.
    pub denied_by: Option<String>,
    /// Those of them that only a dry run would have denied.
    pub would_deny: u64,
    /// The reason for a recent one of those.
    pub would_deny_by: Option<String>,
    /// The `[x, y]` points of its line, from the caller on; empty if it is not in the drawing.
    pub points: Vec<[u32; 2]>,
}
