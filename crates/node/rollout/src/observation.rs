//! What the leader knows about each node at one moment.
//!
//! An agent's report is untrusted: any number in it may be wrong, and any text may be long.

use core::net::SocketAddr;
use std::collections::BTreeMap;

use model::NodeName;
use serde::{Deserialize, Serialize};

use crate::field::Exercise;
use crate::traffic::Interval;

/// A node of the mesh, whether or not it responds.
#[derive(Debug, Clone)]
pub struct Node {
    /// The node's name.
    pub name: NodeName,
    /// The node's labels, including `zone`.
    pub labels: BTreeMap<String, String>,
    /// Whether it leads the store.
    pub is_leader: bool,
    /// Whether it is pinned or has announced a shutdown. Such a node is neither chosen nor judged.
    pub is_excused: bool,
    /// Its report; `None` if it did not respond.
    pub report: Option<Report>,
}

impl Node {
    /// The report, unless the node is excused.
    pub(crate) fn usable_report(&self) -> Option<&Report> {
        self.report.as_ref().filter(|_| !self.is_excused)
    }

    pub(crate) fn zone(&self) -> Option<&str> {
        self.labels.get("zone").map(String::as_str)
    }
}

/// The state of a node that responds.
#[derive(Debug, Clone, Default)]
pub struct Report {
    /// Differs between any two processes of the node.
    pub incarnation: u64,
    /// Whether the previous process stopped cleanly.
    pub is_clean_start: bool,
    /// Whether it runs the staged version, even if it refused parts of it.
    pub has_applied: bool,
    /// A worker panic, a stalled worker or a quarantine under the staged version.
    pub failure: Option<String>,
    /// The refused resources and failed listeners, each with its reason.
    pub refused: BTreeMap<String, String>,
    /// The traffic since the previous report, if the node ran one version all that time.
    pub traffic: Option<Interval>,
    /// Its last minutes without the change, oldest first. Only the first report has them.
    pub history: Vec<Interval>,
    /// The address of each listener, if all are known.
    pub listeners: Option<BTreeMap<String, SocketAddr>>,
    /// Its own checks of the staged version.
    pub checks: Checks,
    /// The kinds of those that have passed, unless anything remains unverified.
    pub verified: Vec<Exercise>,
    /// The endpoints of each cluster.
    pub clusters: BTreeMap<String, Endpoints>,
    /// The instances, on any node, that its outlier detection has ejected.
    pub ejected: Vec<Ejection>,
    /// The calls in `traffic` that each of its instances served, by registration; `None` before 0.4.
    /// Here `waiting` counts all calls in flight, whatever their age.
    pub served: Option<BTreeMap<String, Interval>>,
    /// Its instances that take Settings, including those that have just crashed.
    pub instances: Vec<Instance>,
}

/// A command or container that takes the Settings of its service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Instance {
    /// `name` or `namespace/name`.
    pub service: String,
    /// Unique on its node.
    pub id: String,
    /// How far it is with the settings in its node's config.
    pub state: InstanceState,
    /// Whether it passes its probe or, without a port, runs.
    pub is_healthy: bool,
    /// The id of its registration; `None` for a worker, and while it restarts.
    pub registration: Option<String>,
    /// Whether its stop for these settings needed SIGKILL.
    pub was_killed: bool,
}

impl Instance {
    /// Whether the process that gets its calls has the settings in its node's config. The previous
    /// process is unhealthy from the start of its drain.
    pub(crate) fn has_settings(&self) -> bool {
        self.state == InstanceState::Current
            || (self.state == InstanceState::Trying && self.is_healthy)
    }

    pub(crate) fn takes_calls(&self) -> bool {
        self.is_healthy && self.registration.is_some()
    }
}

/// An instance that outlier detection has ejected.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ejection {
    /// As in [`Instance`].
    pub service: String,
    /// As in [`Instance`].
    pub registration: String,
}

impl Ejection {
    pub(crate) fn is_of(&self, instance: &Instance) -> bool {
        self.service == instance.service
            && instance.registration.as_ref() == Some(&self.registration)
    }
}

/// How far an instance is with a version of its settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum InstanceState {
    /// It has not been offered that version.
    Behind,
    /// It waits for its restart, for this reason.
    Waiting(String),
    /// It is being restarted or was signalled, and has not been healthy for long enough.
    Trying,
    /// It takes the version at its next start.
    AwaitsStart,
    /// It runs the version.
    Current,
    /// It has crashed, stayed unhealthy or refused the version.
    Failed(String),
}

/// The result of a node's own checks.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Checks {
    /// The node runs 0.2, or was not asked.
    #[default]
    Unavailable,
    /// There is no result yet.
    Running,
    /// A phrase for each kind of check.
    Passed(Vec<String>),
    /// What the change has broken.
    Failed(String),
}

/// The endpoints of one cluster, as one node sees them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct Endpoints {
    /// Those that pass their health checks and are not ejected.
    pub healthy: u32,
    /// All of them.
    pub total: u32,
}

/// Each cluster's endpoints as the median node sees them.
pub(crate) fn median_endpoints<'a>(
    reports: impl Iterator<Item = &'a Report>,
) -> BTreeMap<&'a str, Endpoints> {
    let mut views: BTreeMap<&str, Vec<Endpoints>> = BTreeMap::new();
    for (cluster, endpoints) in reports.flat_map(|report| &report.clusters) {
        views.entry(cluster).or_default().push(*endpoints);
    }
    let median = |mut views: Vec<Endpoints>| {
        views.sort_unstable();
        views[(views.len() - 1) / 2]
    };
    let views = views.into_iter();
    views.map(|(name, views)| (name, median(views))).collect()
}
