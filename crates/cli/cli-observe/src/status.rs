//! `skein status`: the role and config state of every node, as seen by the node that responds.

mod sites;

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::time::{Duration, SystemTime};

use cli_base::client::changes;
use cli_base::client::quorum::{self, confirmed_loss};
use cli_base::client::session::{MeshCommand, Session};
use cli_base::error::CommandError;
use cli_base::output::table::Table;
use cli_base::output::{Output, StyledReport, TextWriter, age};
use control_api::{change, v1};
use mesh_report::quorum::QuorumLoss;
use mesh_report::sites::SiteLoss;
use mesh_report::view::Xds;
use model::{MeshId, NodeId};
use serde::Serialize;
use store_api::etcdserverpb::MemberListRequest;

use super::xds;
use crate::rollout::report::Rollout;

/// Warn when the keys use this percentage of the quota.
const WARN_PERCENT: u128 = 80;
/// The most xDS clients that are listed, the worst first.
const XDS_CLIENTS_MAX: u32 = 20;
/// How long the status waits for them: slightly longer than a server waits for another.
const XDS_TIMEOUT: Duration = Duration::from_secs(3);

/// Show the role, config state, listeners and errors of every node
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein status
  skein status -o json | jq '.nodes[] | select(.state != \"SYNCED\")'

States:
  SYNCED   runs the latest config, or the previous one while it waits for its stage of a roll-out
  STALE    has been behind for more than 2 s, does not receive the log, or is still opening its store
  REFUSED  could not apply a resource and kept its previous version; the errors are listed
  UNKNOWN  takes part in Raft, but its gossip does not arrive
  CUT OFF  runs and responds to this command, but the server without a quorum cannot reach it
  DOWN     has failed or left")]
pub struct Status {}

impl MeshCommand for Status {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let status = session.status().await?;
        // Roles do not show a voter whose store has stopped, so the member list is read too. The status
        // is shown without it if the node's store is not open.
        let is_open = |node: &v1::NodeStatus| {
            node.name == status.answered_by && node.role() != v1::Role::None
        };
        let (voters, rollout, xds) = match status.nodes.iter().any(is_open) {
            true => tokio::join!(voters(session), last_rollout(session), xds_clients(session)),
            false => (Vec::new(), None, None),
        };
        let sites = sites::examine(session, &status, &voters).await;
        let loss = Box::pin(confirmed_loss(session, &status)).await;
        let now = age::unix_seconds(SystemTime::now());
        let report = StatusReport::new(status, &voters, now)
            .with_rollout(rollout)
            .with_loss(loss.as_ref());
        output.show(&StatusReport {
            sites,
            xds,
            ..report
        })
    }
}

/// `None` if no server has an xDS port, or the clients cannot be read.
async fn xds_clients(session: &Session) -> Option<Xds> {
    let fetched = tokio::time::timeout(XDS_TIMEOUT, xds::fetch(session, XDS_CLIENTS_MAX)).await;
    fetched.ok()?.ok().filter(|view| !view.servers.is_empty())
}

/// The ids of the voters; empty if they cannot be read.
async fn voters(session: &Session) -> Vec<u64> {
    let request = MemberListRequest {
        linearizable: false,
    };
    let listed = session.store().member_list(request).await;
    let members = listed.into_iter().flat_map(|list| list.members);
    members
        .filter(|it| !it.is_learner)
        .map(|it| it.id)
        .collect()
}

/// The newest roll-out; `None` if it cannot be read.
async fn last_rollout(session: &Session) -> Option<Rollout> {
    let request = change::StatusRequest {
        version: 0,
        limit: 1,
    };
    let mut response = changes::rollouts(session, request).await.ok()?;
    response.rollouts.pop().map(Rollout::from)
}

/// The result of `status`.
#[derive(Debug, Serialize)]
struct StatusReport {
    mesh_id: Option<MeshId>,
    leader: Option<String>,
    has_quorum: bool,
    #[serde(skip)]
    is_removed: bool,
    /// The cause and the remedies, if the voters are known.
    #[serde(skip)]
    quorum_loss: Option<String>,
    voters: Option<usize>,
    failure_tolerance: Option<usize>,
    config_revision: u64,
    reported_by: String,
    cluster_version: Option<String>,
    downgrade: bool,
    live_bytes: u64,
    history_bytes: u64,
    quota_bytes: u64,
    nodes: Vec<Node>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    sites: Vec<SiteLoss>,
    rollout: Option<Rollout>,
    #[serde(skip_serializing_if = "Option::is_none")]
    xds: Option<Xds>,
    #[serde(skip)]
    now: u64,
}

#[derive(Debug, Serialize)]
struct Node {
    name: String,
    id: Option<NodeId>,
    role: &'static str,
    state: &'static str,
    config_revision: u64,
    version: String,
    zone: String,
    labels: BTreeMap<String, String>,
    addresses: Addresses,
    listeners: Vec<Listener>,
    refused: Vec<Refusal>,
    warnings: Vec<Warning>,
    /// Why it does not count towards the failure tolerance although it is up.
    voter_error: Option<String>,
    store_error: Option<String>,
    since_unix: Option<u64>,
    load_percent: u32,
}

/// A node's advertised addresses; unknown ones are empty.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Addresses {
    pub(crate) client: String,
    pub(crate) peer: String,
    pub(crate) gossip: String,
    pub(crate) admin: String,
}

#[derive(Debug, Serialize)]
struct Listener {
    name: String,
    bind: String,
    state: &'static str,
    error: Option<String>,
}

#[derive(Debug, Serialize)]
struct Refusal {
    resource: String,
    error: String,
}

/// A problem that does not affect the node's config state.
#[derive(Debug, Serialize)]
struct Warning {
    subject: String,
    message: String,
}

/// The name of a config state in text and JSON output.
pub fn state_label(state: v1::ConfigState) -> &'static str {
    match state {
        v1::ConfigState::Synced => "SYNCED",
        v1::ConfigState::Stale => "STALE",
        v1::ConfigState::Refused => "REFUSED",
        v1::ConfigState::Down => "DOWN",
        v1::ConfigState::Unspecified => "UNKNOWN",
    }
}

fn role_label(role: v1::Role) -> &'static str {
    match role {
        v1::Role::Leader => "leader",
        v1::Role::Follower => "follower",
        v1::Role::Learner => "learner",
        v1::Role::Candidate => "candidate",
        v1::Role::Agent => "agent",
        v1::Role::None => "none",
    }
}

fn listener_label(state: v1::ListenerState) -> &'static str {
    match state {
        v1::ListenerState::Listening => "listening",
        v1::ListenerState::Draining => "draining",
        v1::ListenerState::Failed => "failed",
        v1::ListenerState::Unspecified => "unknown",
    }
}

fn present(text: String) -> Option<String> {
    (!text.is_empty()).then_some(text)
}

impl From<Option<v1::Addresses>> for Addresses {
    fn from(addresses: Option<v1::Addresses>) -> Self {
        let v1::Addresses {
            client,
            peer,
            gossip,
            admin,
        } = addresses.unwrap_or_default();
        Self {
            client,
            peer,
            gossip,
            admin,
        }
    }
}

impl From<v1::ListenerStatus> for Listener {
    fn from(listener: v1::ListenerStatus) -> Self {
        let state = listener_label(listener.state());
        Self {
            name: listener.name,
            bind: listener.bind,
            state,
            error: present(listener.fault),
        }
    }
}

impl From<v1::NodeStatus> for Node {
    fn from(node: v1::NodeStatus) -> Self {
        let refusal = |refusal: v1::Refusal| Refusal {
            resource: refusal.resource,
            error: refusal.fault,
        };
        let warning = |warning: v1::Warning| Warning {
            subject: warning.about,
            message: warning.fault,
        };
        Self {
            role: role_label(node.role()),
            state: state_label(node.state()),
            voter_error: control_api::voter_problem(&node).map(str::to_owned),
            name: node.name,
            id: (node.id != 0).then_some(NodeId(node.id)),
            config_revision: node.config_revision,
            version: node.version,
            zone: node.zone,
            labels: node.labels,
            addresses: node.addresses.into(),
            listeners: node.listeners.into_iter().map(Listener::from).collect(),
            refused: node.refused.into_iter().map(refusal).collect(),
            warnings: node.warnings.into_iter().map(warning).collect(),
            store_error: present(node.store_fault),
            since_unix: (node.since != 0).then_some(node.since),
            load_percent: node.load_percent,
        }
    }
}

impl StatusReport {
    fn new(response: v1::StatusResponse, voters: &[u64], now: u64) -> Self {
        Self {
            voters: (!voters.is_empty()).then_some(voters.len()),
            failure_tolerance: control_api::failure_tolerance(&response, voters),
            quorum_loss: None,
            is_removed: control_api::is_from_removed_server(&response),
            mesh_id: (response.mesh_id != 0).then_some(MeshId(response.mesh_id)),
            leader: present(response.leader),
            has_quorum: response.has_quorum,
            config_revision: response.config_revision,
            reported_by: response.answered_by,
            cluster_version: present(response.cluster_version),
            downgrade: response.downgrade,
            live_bytes: response.live_bytes,
            history_bytes: response.history_bytes,
            quota_bytes: response.quota_bytes,
            nodes: response.nodes.into_iter().map(Node::from).collect(),
            sites: Vec::new(),
            rollout: None,
            xds: None,
            now,
        }
    }

    /// Adds a roll-out if it is active, or if undoing it was the last change.
    fn with_rollout(mut self, rollout: Option<Rollout>) -> Self {
        let revision = Some(self.config_revision);
        self.rollout = rollout.filter(|it| it.is_active() || it.undone_by == revision);
        self
    }

    fn with_loss(mut self, loss: Option<&QuorumLoss>) -> Self {
        self.quorum_loss = loss.map(quorum::summary);
        for node in &mut self.nodes {
            if loss.is_some_and(|it| it.is_cut_off(&node.name)) {
                node.state = "CUT OFF";
            }
        }
        self
    }

    fn config_cell(&self, node: &Node) -> String {
        let mut waiting = self.rollout.iter().flat_map(|it| &it.waiting_nodes);
        match waiting.any(|name| *name == node.name) {
            true => format!("{} (waiting)", node.config_revision),
            false => node.config_revision.to_string(),
        }
    }

    fn write_heading(&self, out: &mut TextWriter<'_>) -> io::Result<()> {
        let Some(mesh_id) = self.mesh_id else {
            return writeln!(
                out,
                "no mesh yet: {} is waiting for --bootstrap-expect nodes",
                self.reported_by
            );
        };
        let leader = self.leader.as_deref().unwrap_or("none");
        let (release, config) = (out.release_term(), out.config_term());
        let version = match &self.cluster_version {
            Some(version) if self.downgrade => format!(", {release} {version} (downgrade)"),
            Some(version) => format!(", {release} {version}"),
            None => String::new(),
        };
        let start = format!(
            "mesh {mesh_id}{version}, {config} {}, leader {leader}, ",
            self.config_revision
        );
        if self.has_quorum {
            return out.state_line(&start, "quorum", "");
        }
        out.state_line(
            &start,
            if self.is_removed {
                "REMOVED"
            } else {
                "NO QUORUM"
            },
            " (reads and writes fail; the proxy keeps serving)",
        )
    }
}

impl StatusReport {
    /// How many more failures the store survives, and which node reported all this.
    fn tolerance(&self) -> String {
        let source = format!("reported by {}", self.reported_by);
        if let Some(loss) = &self.quorum_loss {
            return format!("{loss}; {source}");
        }
        let (Some(voters), Some(spare), true) =
            (self.voters, self.failure_tolerance, self.has_quorum)
        else {
            return source;
        };
        match (voters, spare) {
            (1 | 2, _) => format!(
                "warning: with fewer than three voters the store cannot tolerate a failure; {source}"
            ),
            (_, 0) => format!(
                "warning: the store cannot tolerate another failure: not all of its {voters} \
                 voters are healthy; run `skein doctor`; {source}"
            ),
            _ => format!("{spare} of {voters} voters may fail without losing the quorum; {source}"),
        }
    }

    /// Warns when the store is nearly full. History is not counted, because it is compacted on
    /// demand.
    fn space_warning(&self) -> Option<String> {
        let (live, quota) = (u128::from(self.live_bytes), u128::from(self.quota_bytes));
        let percent = (live * 100).checked_div(quota)?;
        if percent < WARN_PERCENT {
            return None;
        }
        Some(format!(
            "the store's keys use {percent} % of its quota ({} of {} bytes): delete keys, or \
             raise --quota on every node; at the quota, only requests that free space are \
             accepted",
            self.live_bytes, self.quota_bytes
        ))
    }
}

impl Node {
    fn listeners_cell(&self) -> String {
        let listener = |listener: &Listener| match listener.state {
            "listening" => format!("{} {}", listener.name, listener.bind),
            state => format!("{} {} ({state})", listener.name, listener.bind),
        };
        self.listeners
            .iter()
            .map(listener)
            .collect::<Vec<_>>()
            .join(", ")
    }

    fn problems(&self) -> impl Iterator<Item = String> {
        let listeners = self.listeners.iter().filter_map(|listener| {
            let error = listener.error.as_ref()?;
            Some(format!("Listener {}: {error}", listener.name))
        });
        let refused = self
            .refused
            .iter()
            .map(|refusal| format!("{}: {}", refusal.resource, refusal.error));
        let warnings = self
            .warnings
            .iter()
            .map(|warning| format!("warning: {}: {}", warning.subject, warning.message));
        let errors = listeners.chain(refused).chain(self.store_error.clone());
        errors.chain(warnings)
    }
}

impl StyledReport for StatusReport {
    fn text(&self, out: &mut TextWriter<'_>) -> io::Result<()> {
        out.wrap_lines();
        self.write_heading(out)?;
        let headings = [
            "NODE",
            "ROLE",
            "STATE",
            "SINCE",
            "CONFIG",
            "VERSION",
            "ZONE",
            "CLIENT",
            "LISTENERS",
        ];
        let mut table = Table::new(&headings);
        for node in &self.nodes {
            table.row([
                node.name.clone(),
                match node.voter_error {
                    Some(_) => format!("{} (unhealthy)", node.role),
                    None => node.role.to_owned(),
                },
                node.state.to_owned(),
                age::since(node.since_unix, self.now),
                self.config_cell(node),
                node.version.clone(),
                node.zone.clone(),
                node.addresses.client.clone(),
                node.listeners_cell(),
            ]);
        }
        table.write(out)?;
        writeln!(out, "{}", self.tolerance())?;
        sites::write(&self.sites, out)?;
        if let Some(rollout) = &self.rollout {
            writeln!(out, "{}", rollout.summary())?;
        }
        if let Some(warning) = self.space_warning() {
            writeln!(out, "{warning}")?;
        }
        for node in &self.nodes {
            for problem in node.problems() {
                writeln!(out, "{}: {problem}", node.name)?;
            }
        }
        (self.xds.iter()).try_for_each(|view| xds::write_summary(view, out))
    }
}

#[cfg(test)]
mod tests;
