//! What the leader sees of each node during a roll-out.
//!
//! Every node is known from gossip. Traffic, endpoints and workers come from reports, which a large
//! mesh provides only for a sample of its nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use control_api::v1;
use mesh_gossip::{LISTENERS_MAX, Liveness, Peers};
use mesh_report::report::{
    ChangeChecks, CheckFinding, Report, ReportRequest, WINDOW_MAX, XdsReport,
};
use model::reason::ConfigReason;
use model::{ConfigRevision, NodeId, NodeName};
use node_base::state::hold;
use node_base::state::info::NodeInfo;
use node_config::cache::{CachedConfig, ConfigCache};
use node_mesh::reports::Reporters;
use proxy_config::ConfigSet;
use rollout::{Change, Checks, Endpoints, Exercise, Interval, Node, Rollout};
use tokio::sync::watch;

use crate::rollouts::instances;
use crate::rollouts::traffic::{interval, served};
use crate::status::handle::StatusHandle;

/// The most nodes with the new version, and without it, whose reports one step fetches.
const STAGED_SAMPLE_MAX: usize = 32;
const WAITING_SAMPLE_MAX: usize = 32;

/// Where observations come from.
pub struct Sources {
    pub info: Arc<NodeInfo>,
    pub status: StatusHandle,
    pub peers: watch::Receiver<Arc<Peers>>,
    pub reporters: Reporters,
    pub config: ConfigCache,
}

/// What earlier samples of one roll-out have shown.
#[derive(Default)]
pub(super) struct Observer {
    nodes: BTreeMap<NodeName, Track>,
    /// The config before the roll-out, unless that had reached all nodes when this was created.
    previous: Option<ConfigSet>,
    /// The earlier roll-outs that were undone.
    undone: Vec<Rollout>,
}

#[derive(Default)]
struct Track {
    /// The gossip generation at the last report, or else when the node was first seen.
    generation: u64,
    is_clean_start: bool,
    /// The worker panics that this process had before it applied the version.
    earlier_panics: Option<u64>,
    /// The last report; `None` while the node is not in the sample.
    last: Option<Report>,
    has_reported: bool,
    /// Whether it has had instances whose Settings change.
    has_instances: bool,
}

/// The mesh at one moment.
pub(super) struct Sample {
    nodes: Vec<Gossiped>,
    /// The nodes whose reports were requested.
    requested: BTreeSet<NodeName>,
    reports: BTreeMap<NodeName, Report>,
    /// If Settings change, the instances of the other nodes.
    instances: BTreeMap<NodeName, Report>,
}

/// A node according to gossip.
struct Gossiped {
    /// Without a report.
    node: Node,
    generation: u64,
    status: v1::NodeStatus,
}

impl Observer {
    pub(super) fn new(rollouts: impl Iterator<Item = Rollout>) -> Self {
        Self {
            undone: rollouts.filter(Rollout::is_undone).collect(),
            ..Self::default()
        }
    }

    /// Reads gossip, then fetches reports. In this order, a report is never of an older process
    /// than the generation that it is paired with.
    pub(super) async fn sample(&self, sources: &Sources, rollout: &Rollout) -> Sample {
        let nodes = gossiped(sources, rollout);
        let requested = self.choose(&nodes, rollout);
        let staged = |name: &NodeName| (name.clone(), ConfigRevision(rollout.first_revision(name)));
        let settings = !rollout.change.settings.is_empty();
        let instances_request = ReportRequest {
            settings,
            ..ReportRequest::default()
        };
        let live = nodes
            .iter()
            .filter(|it| settings && it.is_live())
            .map(|it| &it.node.name);
        let others = Vec::from_iter(live.filter(|it| !requested.contains(*it)).cloned());
        // The watch after the last stage needs only counters and instances.
        let is_staging = rollout.is_active();
        let request = ReportRequest {
            settings,
            instances: settings,
            counters: true,
            precedes_stages: (rollout.stages.iter())
                .all(|it| it.state == rollout::StageState::Pending),
            availability: is_staging,
            vitals: is_staging,
            xds: is_staging,
            checks: requested
                .iter()
                .filter(|_| is_staging)
                .map(staged)
                .collect(),
            ..ReportRequest::default()
        };
        let first_request = ReportRequest {
            history: is_staging,
            recent_secs: is_staging.then_some(WINDOW_MAX.as_secs()),
            ..request.clone()
        };
        let has_reported = |name: &NodeName| self.nodes.get(name).is_some_and(|it| it.has_reported);
        let (known, new): (Vec<_>, Vec<_>) = requested.iter().cloned().partition(has_reported);
        let (known, new, others) = tokio::join!(
            sources.reporters.named(&known, &request),
            sources.reporters.named(&new, &first_request),
            sources.reporters.named(&others, &instances_request)
        );
        let reports = known.reports.into_iter().chain(new.reports).collect();
        Sample {
            nodes,
            requested,
            reports,
            instances: others.reports,
        }
    }

    /// The live nodes to fetch reports from. Servers and restarted nodes come first, because only a
    /// report shows an xDS client's NACK or a crash, and then those that the change affects.
    fn choose(&self, nodes: &[Gossiped], rollout: &Rollout) -> BTreeSet<NodeName> {
        let audience = rollout.audience();
        let stage = rollout.stages.get(rollout.stage);
        let in_stage = BTreeSet::from_iter(stage.into_iter().flat_map(|it| &it.nodes));
        let mut live = Vec::from_iter(nodes.iter().filter(|it| it.is_live()));
        live.sort_by_cached_key(|it| {
            let name = &it.node.name;
            let track = self.nodes.get(name);
            let has_restarted = track.is_some_and(|track| track.generation != it.generation);
            let mut affected = rollout.change.affected.iter().flatten();
            let is_affected = affected.any(|part| !part.is_indirect && part.is_on(&it.node));
            let was_sampled = track.is_some_and(|track| track.last.is_some());
            let is_wanted = [
                it.status.role() != v1::Role::Agent,
                has_restarted,
                is_affected || track.is_some_and(|track| track.has_instances),
                in_stage.contains(name),
                was_sampled,
            ];
            std::cmp::Reverse(is_wanted)
        });
        let names = live.into_iter().map(|it| &it.node.name);
        let (staged, waiting): (Vec<_>, Vec<_>) = names.partition(|it| audience.contains(it));
        let staged = staged.into_iter().take(STAGED_SAMPLE_MAX);
        let waiting = waiting.into_iter().take(WAITING_SAMPLE_MAX);
        staged.chain(waiting).cloned().collect()
    }

    /// The nodes as the state machine takes them. `config` is the committed config.
    pub(super) fn observe(
        &mut self,
        mut sample: Sample,
        rollout: &Rollout,
        config: CachedConfig,
    ) -> Vec<Node> {
        if let Some(previous) = &config.previous {
            self.previous = Some(previous.set.clone());
        }
        let mut known = std::mem::take(&mut self.nodes);
        let mut nodes = Vec::new();
        for gossiped in sample.nodes {
            let name = gossiped.node.name.clone();
            let versions = Versions {
                change: &rollout.change,
                staged: ConfigRevision(rollout.first_revision(&name)),
                is_given: rollout.runs(&name),
                before: self.previous.as_ref().unwrap_or(&config.set),
                after: &config.set,
                undone: &self.undone,
            };
            let mut track = known.remove(&name).unwrap_or_else(|| Track {
                generation: gossiped.generation,
                ..Track::default()
            });
            let report = match sample.reports.remove(&name) {
                Some(report) => Some(track.advance(&gossiped, report, &versions)),
                None if !gossiped.is_live() || sample.requested.contains(&name) => None,
                None => {
                    // The next report must not add what the node counts until then.
                    track.last = None;
                    let summary = track.summary(&gossiped, &versions);
                    match sample.instances.get(&name) {
                        Some(report) => Some(rollout::Report {
                            has_applied: versions.has_change(report.config_revision),
                            instances: instances::affected(report, &rollout.change),
                            ..summary
                        }),
                        None => (!track.has_instances).then_some(summary),
                    }
                }
            };
            track.has_instances |= report.as_ref().is_some_and(|it| !it.instances.is_empty());
            nodes.push(Node {
                report,
                ..gossiped.node
            });
            self.nodes.insert(name, track);
        }
        nodes
    }
}

/// The versions of a roll-out on one node.
struct Versions<'a> {
    change: &'a Change,
    /// The node's first revision with the change.
    staged: ConfigRevision,
    /// Whether the node's stage has started.
    is_given: bool,
    before: &'a ConfigSet,
    after: &'a ConfigSet,
    undone: &'a [Rollout],
}

impl Versions<'_> {
    fn has_change(&self, revision: ConfigRevision) -> bool {
        self.is_given && revision >= self.staged
    }

    /// The node's traffic before the change, except under versions that were undone.
    fn history(&self, node: &NodeName, report: &Report) -> Vec<Interval> {
        // A node of 0.2 has only the sum of its last minute.
        if report.history.is_empty() && !self.has_change(report.config_revision) {
            return vec![interval(&report.recent, self.before)];
        }
        // Bad Settings also fail the calls of nodes outside their stage.
        let has_harmed = |it: &&Rollout| it.runs(node) || !it.change.settings.is_empty();
        let undone = Vec::from_iter(self.undone.iter().filter(has_harmed));
        let usable = report.history.iter().filter(|it| {
            let was_active = |bad: &&Rollout| {
                it.last_revision.0 >= bad.change.version
                    && Some(it.first_revision.0) < bad.reverted_in
            };
            !self.has_change(it.last_revision) && !undone.iter().any(was_active)
        });
        usable
            .map(|it| interval(&it.counters, self.before))
            .collect()
    }
}

impl Track {
    fn advance(
        &mut self,
        node: &Gossiped,
        report: Report,
        versions: &Versions<'_>,
    ) -> rollout::Report {
        let has_applied = versions.has_change(report.config_revision);
        let config = if has_applied {
            versions.after
        } else {
            versions.before
        };
        let last = self.last.take();
        if last
            .as_ref()
            .is_some_and(|it| it.incarnation != report.incarnation)
        {
            self.earlier_panics = Some(0);
        }
        // Traffic across a restart or the switch of versions belongs to neither side.
        let last = last.filter(|it| versions.has_change(it.config_revision) == has_applied);
        let counted = last.as_ref().and_then(|it| report.traffic_since(it));
        let history = (!self.has_reported).then(|| versions.history(&node.node.name, &report));
        let vitals = report.vitals.unwrap_or_default();
        (self.generation, self.is_clean_start) = (node.generation, vitals.is_clean_start);
        if !has_applied || self.earlier_panics.is_none() {
            self.earlier_panics = Some(vitals.worker_panics);
        }
        let failure = match has_applied {
            true if Some(vitals.worker_panics) > self.earlier_panics => Some("a worker panicked"),
            true if vitals.stalled_workers > 0 => Some("a worker has stalled"),
            _ => None,
        };
        let clusters = report.availability.iter().map(|(cluster, it)| {
            let (healthy, total) = (it.healthy, it.endpoints);
            (cluster.clone(), Endpoints { healthy, total })
        });
        let mut summary = self.summary(node, versions);
        (summary.refused).extend(report.xds.iter().flat_map(xds_refusals));
        let observed = rollout::Report {
            has_applied,
            failure: summary.failure.or_else(|| failure.map(str::to_owned)),
            clusters: clusters.collect(),
            served: last.and_then(|it| served(&report, &it, config)),
            ejected: instances::ejected(&report),
            instances: instances::affected(&report, versions.change),
            traffic: counted.map(|it| interval(&it, config)),
            history: history.unwrap_or_default(),
            listeners: listeners(&node.status, report.config_revision),
            checks: checks(report.checks.as_ref(), versions.change),
            verified: report.checks.as_ref().map(verified).unwrap_or_default(),
            ..summary
        };
        (self.last, self.has_reported) = (Some(report), true);
        observed
    }

    /// What gossip and the earlier reports show.
    fn summary(&self, node: &Gossiped, versions: &Versions<'_>) -> rollout::Report {
        let status = &node.status;
        let resources = status
            .refused
            .iter()
            .filter(|it| it.resource != hold::RESOURCE);
        let resources = resources.map(|it| (it.resource.clone(), it.fault.clone()));
        let listeners = status.listeners.iter().filter(|it| !it.fault.is_empty());
        let listeners = listeners.map(|it| (format!("Listener/{}", it.name), it.fault.clone()));
        let failure = held(status).filter(|it| is_caused_by(it, versions.staged.0));
        rollout::Report {
            incarnation: self.generation,
            is_clean_start: self.is_clean_start,
            has_applied: versions.has_change(ConfigRevision(status.config_revision)),
            failure: failure.map(|it| it.fault.clone()),
            refused: resources.chain(listeners).collect(),
            ..rollout::Report::default()
        }
    }
}

impl Gossiped {
    fn is_live(&self) -> bool {
        !matches!(
            self.status.state(),
            v1::ConfigState::Down | v1::ConfigState::Unspecified
        )
    }
}

/// One entry for each node name. Of a replaced node and its successor, that is the live one.
fn gossiped(sources: &Sources, rollout: &Rollout) -> Vec<Gossiped> {
    let peers = sources.peers.borrow().clone();
    let mut nodes = BTreeMap::<NodeName, Gossiped>::new();
    for status in sources.status.mesh_status().nodes {
        let Ok(name) = status.name.parse::<NodeName>() else {
            continue;
        };
        let version = rollout.first_revision(&name);
        let peer = peers.peer(NodeId(status.id));
        let mut labels = BTreeMap::from_iter(status.labels.clone());
        if !status.zone.is_empty() {
            labels.insert("zone".to_owned(), status.zone.clone());
        }
        let node = Node {
            name: name.clone(),
            labels,
            is_leader: status.role() == v1::Role::Leader,
            is_excused: peer.is_some_and(|peer| peer.liveness == Liveness::Left)
                || held(&status).is_some_and(|it| !is_caused_by(it, version)),
            report: None,
        };
        let generation = match status.id == sources.info.id.0 {
            true => sources.info.generation,
            false => peer.map_or(0, |peer| peer.generation),
        };
        if !nodes.get(&name).is_some_and(Gossiped::is_live) {
            let gossiped = Gossiped {
                node,
                generation,
                status,
            };
            nodes.insert(name, gossiped);
        }
    }
    nodes.into_values().collect()
}

/// The addresses of a node's listeners at `revision`, unless gossip lags or lists only some.
fn listeners(
    status: &v1::NodeStatus,
    revision: ConfigRevision,
) -> Option<BTreeMap<String, SocketAddr>> {
    if status.config_revision != revision.0 || status.listeners.len() >= LISTENERS_MAX {
        return None;
    }
    status
        .listeners
        .iter()
        .map(|it| Some((it.name.clone(), it.bind.parse().ok()?)))
        .collect()
}

/// The verdict of a node's checks, without the failures that the author has accepted.
fn checks(checks: Option<&ChangeChecks>, change: &Change) -> Checks {
    let Some(checks) = checks else {
        return Checks::Unavailable;
    };
    let is_accepted = |it: &CheckFinding| {
        it.listener.iter().any(|name| change.closes_listener(name))
            || it.cluster.iter().any(|key| change.empties_cluster(key))
    };
    match checks.failed.iter().find(|it| !is_accepted(it)) {
        Some(failed) => Checks::Failed(failed.message.clone()),
        None if checks.is_finished => Checks::Passed(checks.phrases()),
        None => Checks::Running,
    }
}

fn verified(checks: &ChangeChecks) -> Vec<Exercise> {
    let kinds = [
        (Exercise::Listeners, checks.listeners > 0),
        (Exercise::Certificates, checks.names > 0),
        (Exercise::Endpoints, checks.endpoints > 0),
        (Exercise::Providers, checks.providers > 0),
        // Only their failures are reported.
        (Exercise::Files, true),
    ];
    let is_complete = checks.is_finished && checks.unverified_count == 0;
    let passed = kinds.into_iter().filter(|it| is_complete && it.1);
    passed.map(|it| it.0).collect()
}

/// What a node's xDS clients reject or cannot be served. A NACK is identified by its error and not
/// by its client, so one from before the roll-out stays known when clients reconnect.
fn xds_refusals(xds: &XdsReport) -> impl Iterator<Item = (String, String)> {
    let nacks = xds.clients.iter().flat_map(|client| {
        client.nacks.iter().map(|nack| {
            let checksum = crc32fast::hash(nack.message.as_bytes());
            let name = format!("an xDS {} update ({checksum:08x})", nack.resource_type);
            (name, format!("NACK from {}: {}", client.id, nack.message))
        })
    });
    let unsupported = xds.unsupported.iter().filter(|it| it.refuses);
    nacks.chain(unsupported.map(|it| {
        let name = format!("{} for {} clients", it.location(), it.kind);
        (name, it.consequence.clone())
    }))
}

/// Why the node refuses the mesh's config as a whole, if it does.
fn held(status: &v1::NodeStatus) -> Option<&v1::Refusal> {
    status
        .refused
        .iter()
        .find(|it| it.resource == hold::RESOURCE)
}

/// Whether a node is held because `version` failed there, and not by a pin or an earlier version.
fn is_caused_by(hold: &v1::Refusal, version: u64) -> bool {
    let reason = ConfigReason::decode(&hold.reason, hold.failed_version, &hold.fault);
    reason.failed_version().is_some_and(|it| it >= version)
}

#[cfg(test)]
mod tests;
