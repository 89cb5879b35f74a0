//! What is known about the mesh: the input of the checks.

use std::collections::BTreeMap;
use std::time::Duration;

use model::reason::Explanation;

use crate::problem::Key;
use crate::report::{Checkup, Crashes, Port, StoreVitals, Symptoms, Vitals};
use crate::view::{
    CertificateRow, RolloutView, ServiceInstances, ServiceSettings, VersionSummary, Xds,
};
use crate::voter::{self, Evidence, Fresh, VoterState};

/// What the checks examine.
#[derive(Debug, Clone, Default)]
pub struct Facts {
    /// The node that took the measurements.
    pub measured_from: String,
    /// Its wall clock.
    pub time_ms: u64,
    /// Whether it is an agent, which knows only itself.
    pub is_agent: bool,
    /// When the problems that are already known began.
    pub began: BTreeMap<Key, u64>,
    /// The recent config versions, newest first.
    pub changes: Vec<VersionSummary>,
    /// The newest roll-out.
    pub rollout: Option<RolloutView>,
    /// Whether it is paused, or cannot be reverted.
    pub is_rollout_stuck: bool,
    /// Whether the store accepts writes through the measuring node.
    pub has_quorum: bool,
    /// Whether the measuring node has no quorum because it was removed from the mesh.
    pub is_removed: bool,
    /// The number of voters.
    pub voters: usize,
    /// Set if the measuring node has founded an empty mesh at the address of another mesh's server.
    pub mistaken_founding: Option<Explanation>,
    /// Whether a change of the voters is in flight.
    pub is_changing_voters: bool,
    /// Whether the leader has yet to commit the migration of the config.
    pub is_migration_pending: bool,
    /// The share of the store's quota that is used.
    pub quota_percent: u64,
    /// The size of the store in memory, with its history.
    pub store_bytes: u64,
    /// Every node.
    pub nodes: Vec<NodeFacts>,
    /// Every certificate.
    pub certificates: Vec<CertificateRow>,
    /// Served domains that have no certificate, as `problem; remedy`.
    pub uncovered_domains: Vec<Refusal>,
    /// What teams use outside their namespaces without consent.
    pub boundary_errors: Vec<Refusal>,
    /// The xDS ports and their clients.
    pub xds: Xds,
    /// Every Service.
    pub services: Vec<ServiceInstances>,
    /// The Services that have Settings.
    pub settings: Vec<SettingsFacts>,
}

/// What is known about the Settings of one Service.
#[derive(Debug, Clone, Default)]
pub struct SettingsFacts {
    /// The Service, as users write it.
    pub service: String,
    /// Its Settings and instances.
    pub settings: ServiceSettings,
    /// Whether it has instances that run without a holder.
    pub has_static_instances: bool,
}

/// A node's part in the store.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum NodeRole {
    /// A server that votes.
    Voter,
    /// Any other server.
    Learner,
    /// It has no store.
    #[default]
    Agent,
}

/// What is known about one node.
#[derive(Debug, Clone, Default)]
pub struct NodeFacts {
    /// Its name.
    pub name: String,
    /// The version of its binary.
    pub version: String,
    /// Its part in the store.
    pub role: NodeRole,
    /// Its zone; empty if it has none.
    pub zone: String,
    /// Whether it is a live agent of another zone that the measuring node cannot dial.
    pub only_dials_out: bool,
    /// Whether it runs service instances.
    pub has_instances: bool,
    /// Whether it advertises a client address that only its own machine can use.
    pub has_loopback_client_port: bool,
    /// Whether gossip has lost it, and it does not respond otherwise either.
    pub is_down: bool,
    /// Whether gossip has lost it although it runs.
    pub is_unseen: bool,
    /// For a voter, what was known before the measurements.
    pub voter: Evidence,
    /// Its recent crashes, by its last report if it has just crashed again.
    pub crashes: Option<Crashes>,
    /// The results of its own tests.
    pub checkup: Option<Checkup>,
    /// Whether it lags behind the config.
    pub is_stale: bool,
    /// Whether its store has stopped.
    pub has_store_stopped: bool,
    /// Whether that is because its log was deleted or moved.
    pub has_lost_log: bool,
    /// What it could not apply.
    pub refusals: Vec<Refusal>,
    /// The `files` roots that it cannot serve yet and the invalid registrations.
    pub config_warnings: Vec<Refusal>,
    /// The names that it cannot resolve, with the errors.
    pub dns_errors: Vec<(String, String)>,
    /// What looks wrong on it.
    pub symptoms: Option<Symptoms>,
    /// What keeps services from working on it, each with its cause.
    pub service_problems: Vec<String>,
    /// The error of its control plane.
    pub error: Option<String>,
    /// Why it sent no report.
    pub missing: Option<String>,
    /// For the check of a stop, its [`crate::report::Report::stranded_clusters`].
    pub stranded_clusters: Option<Vec<String>>,
    /// Its fastest response.
    pub probe: Option<Probe>,
}

/// A resource that a node does not use, or that has another problem.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Refusal {
    /// Its name.
    pub resource: String,
    /// The problem and its remedy.
    pub explanation: Explanation,
}

impl Refusal {
    /// For an error that has only a sentence.
    pub fn new(resource: &str, error: &str) -> Self {
        Self::explained(resource, Explanation::from_sentence(error))
    }

    /// Copies the name.
    pub fn explained(resource: &str, explanation: Explanation) -> Self {
        let resource = resource.to_owned();
        Self {
            resource,
            explanation,
        }
    }
}

/// One timed request for a node's vitals.
#[derive(Debug, Clone, Copy, Default)]
pub struct Probe {
    /// The time until the response.
    pub round_trip: Duration,
    /// The requesting node's wall clock when it sent the request.
    pub sent_ms: u64,
    /// The responding node's wall clock.
    pub clock_ms: u64,
    /// The response.
    pub vitals: Vitals,
}

impl Probe {
    /// How far the node's clock is ahead, at least: it was read at some time during the round trip.
    pub(super) fn clock_offset_ms(&self) -> i128 {
        let (sent, clock) = (i128::from(self.sent_ms), i128::from(self.clock_ms));
        clock - clock.clamp(sent, sent + self.round_trip.as_millis().cast_signed())
    }
}

impl NodeFacts {
    /// [`Self::voter`], with the measurements.
    fn voter_evidence(&self) -> Evidence {
        let dials = self.checkup.iter().flat_map(|it| &it.dials);
        let failed = dials.filter(|it| it.target.port == Port::Peer && it.error.is_some());
        let fresh = match (&self.missing, self.probe.map(|it| it.vitals)) {
            (Some(reason), _) => Fresh::Missing(reason.clone()),
            (None, None) => Fresh::Missing("did not respond".to_owned()),
            (None, Some(vitals)) if vitals.store.is_none() || vitals.is_out_of_raft => {
                Fresh::OutOfRaft
            }
            (None, Some(_)) => Fresh::InRaft {
                unreached: failed.map(|it| it.target.node.clone()).collect(),
            },
        };
        Evidence {
            name: self.name.clone(),
            is_down: self.is_down,
            is_disk_full: (self.checkup.as_ref())
                .map_or(self.voter.is_disk_full, Checkup::is_data_directory_full),
            crashes: self.crashes,
            fresh: Some(fresh),
            ..self.voter.clone()
        }
    }
}

impl Facts {
    /// Every voter, with its state.
    pub(super) fn voter_states(&self) -> Vec<(&NodeFacts, VoterState)> {
        let voters = || self.nodes.iter().filter(|it| it.role == NodeRole::Voter);
        let evidence = Vec::from_iter(voters().map(NodeFacts::voter_evidence));
        voters().zip(voter::judge(&evidence)).collect()
    }

    /// `None` unless `node` is a voter.
    pub(super) fn voter_state(&self, node: &NodeFacts) -> Option<VoterState> {
        let states = (node.role == NodeRole::Voter).then(|| self.voter_states())?;
        let (_, state) = states.into_iter().find(|(it, _)| it.name == node.name)?;
        Some(state)
    }

    /// How many more voters may fail.
    pub(super) fn failure_tolerance(&self) -> usize {
        let states = self.voter_states();
        let working = states.iter().filter(|(_, state)| state.is_working());
        working.count().saturating_sub(self.voters / 2 + 1)
    }

    /// A server that cannot follow, as when its own disk hangs, has only the others' word for this.
    pub(super) fn mesh_has_quorum(&self) -> bool {
        let is_other_server =
            |node: &NodeFacts| node.role != NodeRole::Agent && node.name != self.measured_from;
        self.has_quorum
            || (self.probes()).any(|(node, probe)| is_other_server(node) && probe.vitals.has_quorum)
    }

    pub(super) fn probes(&self) -> impl Iterator<Item = (&NodeFacts, &Probe)> {
        (self.nodes.iter()).filter_map(|node| Some((node, node.probe.as_ref()?)))
    }

    pub(super) fn servers(&self) -> impl Iterator<Item = (&NodeFacts, &Probe, StoreVitals)> {
        (self.probes()).filter_map(|(node, probe)| Some((node, probe, probe.vitals.store?)))
    }

    pub(super) fn checkups(&self) -> impl Iterator<Item = (&NodeFacts, &Checkup)> {
        self.live_nodes()
            .filter_map(|node| Some((node, node.checkup.as_ref()?)))
    }

    pub(super) fn symptoms(&self) -> impl Iterator<Item = (&NodeFacts, &Symptoms)> {
        (self.live_nodes()).filter_map(|node| Some((node, node.symptoms.as_ref()?)))
    }

    /// A suffix for the message of a check that passed without the results of some nodes.
    pub(super) fn coverage(&self) -> String {
        match (self.checkups().count(), self.nodes.len()) {
            (checked, all) if checked < all => format!(" (checked on {checked} of {all} nodes)"),
            _ => String::new(),
        }
    }

    pub(super) fn live_nodes(&self) -> impl Iterator<Item = &NodeFacts> {
        self.nodes.iter().filter(|node| !node.is_down)
    }
}
