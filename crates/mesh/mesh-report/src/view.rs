//! The views of the mesh that the dashboard and the command line show, as JSON.
//!
//! Times are milliseconds since the Unix epoch. Every field has a default, so that an older command
//! can read a newer node's views. Names, paths and messages are users' text: show them as text.

mod certificates;
mod changes;
mod common;
mod doctor;
mod endpoints;
mod errors;
mod events;
mod explain;
mod graph;
mod instances;
mod keys;
mod name;
mod overview;
mod services;
mod settings;
#[cfg(test)]
mod tests;
mod top;
mod xds;

pub use certificates::{CertificateRow, Certificates};
pub use changes::{
    Config, Diff, History, Refusal, ResourceChange, ResourceRow, RolloutAction, RolloutView,
    Rollouts, StageFigures, StageView, Version, VersionSummary,
};
pub use common::{EndpointCounts, Health, MissingNode, Origin, Traffic, ViewError};
pub use doctor::{Doctor, Finding, Outcome};
pub use endpoints::{Ejection, EndpointRow, EndpointState, Endpoints, ProbeVerdict};
pub use errors::{ErrorRow, Errors};
pub use events::{EventRow, Events};
pub use explain::Explain;
pub use graph::{GraphEdge, GraphLayer, GraphNode, Layer, TrafficGraph};
pub use instances::{
    InstanceHealth, InstanceProbe, InstanceRow, Instances, ProbeRow, ServiceInstances,
};
pub use keys::{HeldKeys, KeysError, KeysHolder, KeysRow, KeysState, ServiceKeys};
pub use name::{MonitorAccess, TeamAccess, ViewName, ViewSpec};
pub use overview::{NodeRow, Overview, Sample};
pub use services::{CallRow, ObservedRow, RuleRow, ServiceRow, Services, Unmatched};
pub use settings::{InstanceSettings, ServiceSettings, SettingsRow, SettingsState};
pub use top::{Top, TopRow};
pub use xds::{
    Xds, XdsAuthentication, XdsClient, XdsClientRow, XdsClientState, XdsNack, XdsServer,
    XdsUnsupported,
};

pub use crate::problem::{Problem, Severity};
