//! One node's report, and the request that names its parts.
//!
//! A report may come from an agent, so nothing that processes one may panic on its content.

mod assessment;
mod calls;
mod certificate;
mod change_checks;
mod checkup;
mod counters;
mod demand;
mod endpoints;
mod failure;
mod history;
mod impact;
mod symptoms;
#[cfg(test)]
mod tests;
mod timeline;
mod traffic;
mod vitals;
mod xds;

use std::collections::BTreeMap;
use std::net::IpAddr;

use model::{ConfigRevision, NodeName};
use serde::{Deserialize, Serialize};

pub use assessment::{
    AccessRow, Assessment, AssessmentResult, Impact, MergedRow, NotJudged, NotJudgedField, Proposal,
};
pub use calls::{CallTraffic, ObservedCall};
pub use certificate::CertificateUse;
pub use change_checks::{ChangeChecks, CheckFinding};
pub use checkup::{Backup, Checkup, Dial, DialTarget, Disk, LoginError, Port};
pub use counters::{
    Counters, EndpointTraffic, Flow, FlowKey, InFlight, InstanceTraffic, OVERFLOW, SERVICE_PORT,
};
pub use demand::{Arrivals, Demand};
pub use endpoints::{Availability, Ejection, EndpointState, Health};
pub use failure::{Failure, FailureQuery};
pub use history::{Interval, TrafficHistory};
pub use impact::{
    Effect, ImpactRow, InstanceImpact, Move, NodeImpact, Outcome, SAMPLE_WINDOW, SharedBucket,
};
pub use symptoms::{
    ErrorKind, FlowErrors, GreedyClient, SharedResource, StoreSymptoms, Symptoms,
    UnreadableDocument,
};
pub use timeline::{MeshTimeline, POINT_INTERVAL, POINTS_MAX, Point, Recorder, WINDOW_MAX};
pub use traffic::{LATENCY_BOUNDS_MICROS, Latency, Outcomes, Traffic};
pub use vitals::{CRASH_WINDOW, Crashes, StoreVitals, Vitals};
pub use xds::XdsReport;

use crate::event::Event;
pub use crate::view::{InstanceProbe, InstanceSettings, KeysHolder, SettingsState};

/// The parts of a report that the caller wants. The default is the header alone.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReportRequest {
    /// Selects [`Report::counters`].
    pub counters: bool,
    /// Selects [`Report::recent`], for at least this many seconds, up to [`WINDOW_MAX`].
    pub recent_secs: Option<u64>,
    /// Selects [`Report::timeline`].
    pub timeline: bool,
    /// Limits the timeline to this many seconds. A node of 0.6 sends all of it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeline_secs: Option<u64>,
    /// Selects [`Report::mesh_timeline`].
    pub mesh_timeline: bool,
    /// Selects [`Report::history`].
    pub history: bool,
    /// Selects [`Report::events`].
    pub events: bool,
    /// Selects [`Report::vitals`].
    pub vitals: bool,
    /// Selects [`Report::symptoms`].
    pub symptoms: bool,
    /// Selects [`Report::availability`].
    pub availability: bool,
    /// Selects [`Report::endpoints`].
    pub endpoints: bool,
    /// Limits the endpoints to those that the node itself probes, avoids or fails at, and omits the
    /// clusters without any.
    pub notable_only: bool,
    /// Limits availability and endpoints to these clusters (`namespace/name`), unless it is empty.
    pub clusters: Vec<String>,
    /// Selects [`Report::certificates`].
    pub certificates: bool,
    /// Selects [`Report::failures`].
    pub failures: Option<FailureQuery>,
    /// Selects [`Report::observed`].
    pub observed: bool,
    /// Selects [`Report::settings`], [`Report::probes`] and [`Report::keys`].
    pub settings: bool,
    /// Selects [`Report::instances`].
    pub instances: bool,
    /// Selects [`Report::checks`], on these nodes, each with its first revision that has the
    /// staged change.
    pub checks: BTreeMap<NodeName, ConfigRevision>,
    /// No node runs the change of `checks` yet.
    pub precedes_stages: bool,
    /// Selects [`Report::xds`].
    pub xds: bool,
    /// Selects [`Report::impact`], with the change to assess.
    pub proposal: Option<Proposal>,
    /// Selects [`Report::assessments`].
    pub assessments: bool,
    /// Selects [`Report::checkup`], with the ports to dial.
    pub checkup: Option<Vec<DialTarget>>,
    /// Selects [`Report::restart`], with the restart to request. Only servers can ask for reports.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restart: Option<Box<Restart>>,
    /// Selects [`Report::removal_delay_ms`], with the id of an identity that is about to be removed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub removal: Option<String>,
    /// Selects [`Report::machine`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub machine: bool,
    /// Selects [`Report::stranded_clusters`], with the addresses of a machine that is about to stop.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stopping_machine: Option<Vec<IpAddr>>,
}

/// A request of `skein restart` that a server has authorized.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Restart {
    /// The Service, as `namespace/name`.
    pub service: String,
    /// The holder's [`InstanceSettings::id`].
    pub id: String,
    /// Its [`InstanceSettings::restarts`], which makes the request idempotent.
    pub restarts: u32,
    /// Whether it needs no permit.
    pub is_forced: bool,
    /// Whether it tries a version of the Settings that has failed.
    pub retries: bool,
    /// Whether the release stays even if its calls fail more often than before.
    pub skips_traffic_check: bool,
    /// The caller, which a server of 0.6 does not send.
    pub author: Option<String>,
    /// The calls to each instance of the Service, by its id. They are the control of the trial.
    pub calls: BTreeMap<String, Traffic>,
}

/// What a node reports. Parts that were not requested are empty.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// The node's wall clock, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// A random number that changes when the process restarts.
    pub incarnation: u64,
    /// The time since the process started, in milliseconds.
    pub uptime_ms: u64,
    /// The revision of the config that the proxy runs.
    pub config_revision: ConfigRevision,
    /// The traffic since the process started.
    pub counters: Counters,
    /// The traffic of the last seconds, up to the moment of the report.
    pub recent: Counters,
    /// The total traffic of the last 15 minutes, oldest first.
    pub timeline: Vec<Point>,
    /// A server's sum of all timelines, including those of processes that have ended.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub mesh_timeline: Vec<Point>,
    /// The traffic of the last minutes by flow, oldest first, which 0.2 does not report.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub history: Vec<Interval>,
    /// The events that the node has observed recently.
    pub events: Vec<Event>,
    /// The state of its process, workers and disk.
    pub vitals: Option<Vitals>,
    /// What looks wrong on it, which 0.4 does not report.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub symptoms: Option<Symptoms>,
    /// How many endpoints each cluster (`namespace/name`) has and can use.
    pub availability: BTreeMap<String, Availability>,
    /// The endpoints of each cluster (`namespace/name`).
    pub endpoints: BTreeMap<String, Vec<EndpointState>>,
    /// The certificates that the node presents.
    pub certificates: Vec<CertificateUse>,
    /// Recent failed requests and connections, newest first.
    pub failures: Vec<Failure>,
    /// The kinds of call that the node's service instances have received.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub observed: Vec<ObservedCall>,
    /// What keeps services from working on the node. Selected with the certificates.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub service_problems: Vec<String>,
    /// The node's instances that take settings, even if their Service has none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub settings: Vec<InstanceSettings>,
    /// The Services (`name` or `namespace/name`) of all commands that take settings, including one-off
    /// commands. Selected with the settings.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub running_services: Vec<String>,
    /// The probes of the node's instances, which 0.3 does not report.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub probes: Vec<InstanceProbe>,
    /// The node's instances of Services with keys, which 0.6 does not report.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keys: Option<Vec<KeysHolder>>,
    /// The traffic of single service instances, which 0.3 does not report.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub instances: Option<InstanceTraffic>,
    /// The checks of a staged version, which 0.2 does not run.
    pub checks: Option<ChangeChecks>,
    /// The xDS port, if the node has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub xds: Option<XdsReport>,
    /// The impact of a proposal, or why the node could not assess it. 0.2 reports neither.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub impact: Option<Result<NodeImpact, String>>,
    /// The changes that this server has assessed recently.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub assessments: Vec<Assessment>,
    /// The tests for `skein doctor`, which 0.2 does not run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub checkup: Option<Checkup>,
    /// Whether the node has accepted the restart, or why not. 0.3 ignores the request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restart: Option<Result<(), String>>,
    /// Set if the node has become unready for its removal, to the time that its load balancer needs
    /// to notice. 0.6 ignores the request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub removal_delay_ms: Option<u64>,
    /// The addresses of its machine's interfaces, except loopback. 0.6 does not report them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub machine: Vec<IpAddr>,
    /// The clusters (`namespace/name`) that the node uses, and that would lose their last healthy
    /// endpoint with the stopping machine. 0.6 does not report them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stranded_clusters: Option<Vec<String>>,
}

impl Report {
    /// The traffic between two reports of one node that both have [`Report::counters`], or `None`
    /// if the node restarted in between.
    pub fn traffic_since(&self, earlier: &Self) -> Option<Counters> {
        (self.incarnation == earlier.incarnation).then(|| self.counters.since(&earlier.counters))
    }
}
