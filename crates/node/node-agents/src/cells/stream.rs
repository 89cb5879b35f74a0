//! A server's end of `Relay.Exchange`: the stream of one agent.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use control_api::agent::{self as pb, relay_server};
use futures_util::StreamExt as _;
use futures_util::stream::{BoxStream, try_unfold};
use lifecycle::Shutdown;
use mesh_gossip::{CellId, METADATA_BYTES_MAX, NamedAddrs, Relayed};
use mesh_health::{ClusterMap, ReceivedReport};
use mesh_identity::{IdentityRecord, Role};
use model::NodeId;
use node_base::state::info::AGENT_ROLES;
use node_trust::identity::stored;
use node_trust::identity::verifier::MeshCaller;
use proxy_filters::shares::Summary;
use tokio::sync::{broadcast, oneshot, watch};
use tonic::{Request, Response, Status, Streaming};

use crate::cells::assignments::Assignments;
use crate::cells::hub::Hub;
use crate::cells::overview::Overview;
use crate::cells::wire;

/// The size of one agent's reports: the bytes of their keys, and 32 for each verdict.
const REPORT_BYTES_MAX: usize = 1 << 20;

/// Accepts the streams of agents.
pub struct RelayService {
    pub hub: Arc<Hub>,
    pub shutdown: Shutdown,
}

impl relay_server::Relay for RelayService {
    type ExchangeStream = BoxStream<'static, Result<pb::RelayUpdate, Status>>;

    async fn exchange(
        &self,
        request: Request<Streaming<pb::AgentUpdate>>,
    ) -> Result<Response<Self::ExchangeStream>, Status> {
        let caller = request.extensions().get::<MeshCaller>();
        let agent = caller.filter(|caller| caller.role() == Role::Agent);
        let agent = agent
            .ok_or_else(|| Status::permission_denied("skein: only an agent may use the relay"))?;
        let (hub, record) = (Arc::clone(&self.hub), Arc::clone(&agent.record));
        let stream = AgentStream {
            replaced: hub.attached.attach(record.id),
            shutdown: self.shutdown.clone(),
            updates: request.into_inner(),
            assignments: hub.assignments.subscribe(),
            liveness: hub.liveness.subscribe(),
            overview: hub.overview.subscribe(),
            summaries: None,
            recorded_id: record.node_id,
            received: Received::default(),
            sent: Sent::default(),
            queue: VecDeque::new(),
            record,
            hub,
        };
        let updates = try_unfold(stream, |mut stream| async move {
            Ok(Some((stream.next().await?, stream)))
        });
        Ok(Response::new(updates.boxed()))
    }
}

struct AgentStream {
    hub: Arc<Hub>,
    record: Arc<IdentityRecord>,
    /// The node id in the agent's record. It is stored when the agent first runs.
    recorded_id: Option<NodeId>,
    replaced: oneshot::Receiver<()>,
    shutdown: Shutdown,
    updates: Streaming<pb::AgentUpdate>,
    assignments: watch::Receiver<Arc<Assignments>>,
    liveness: watch::Receiver<Option<pb::ServerLiveness>>,
    overview: watch::Receiver<Overview>,
    /// Set while the agent wants them.
    summaries: Option<broadcast::Receiver<Arc<Summary>>>,
    received: Received,
    sent: Sent,
    queue: VecDeque<pb::RelayUpdate>,
}

/// What the agent has sent.
#[derive(Default)]
struct Received {
    node: pb::Node,
    state: String,
    reports: ClusterMap<ReceivedReport>,
    /// The node id that it claims.
    id: Option<NodeId>,
    /// Its latest version, until gossip has that.
    unlisted: Option<Relayed>,
    is_source: bool,
}

/// What the agent has been sent.
#[derive(Default)]
struct Sent {
    cell: Option<CellId>,
    members: Vec<NodeId>,
    liveness: Option<pb::ServerLiveness>,
    overview: Option<Overview>,
}

impl AgentStream {
    /// Applies the agent's updates until there is one to send. An error ends the stream.
    async fn next(&mut self) -> Result<pb::RelayUpdate, Status> {
        loop {
            if let Some(update) = self.queue.pop_front() {
                return Ok(update);
            }
            tokio::select! {
                update = self.updates.message() => {
                    self.receive(update?.ok_or_else(|| Status::cancelled("skein: the agent left"))?)?;
                }
                Ok(()) = self.assignments.changed() => {}
                Ok(()) = self.liveness.changed() => {}
                Ok(()) = self.overview.changed(), if self.received.is_source => {}
                Some(summary) = next_summary(&mut self.summaries) => {
                    let report = self.sent.cell.and_then(|cell| summary.report_for(cell.0));
                    self.queue.extend(report.map(|shares| pb::RelayUpdate {
                        shares,
                        ..pb::RelayUpdate::default()
                    }));
                }
                _ = &mut self.replaced => {
                    return Err(Status::aborted("skein: this agent has opened another stream"));
                }
                () = self.shutdown.requested() => {
                    return Err(Status::unavailable("skein: this server is stopping"));
                }
            }
            self.list_agent();
            self.queue_assignment();
            self.queue_overview();
        }
    }

    fn receive(&mut self, update: pb::AgentUpdate) -> Result<(), Status> {
        if let Some(interest) = update.interest {
            self.received.is_source = interest.is_source;
            self.sent.overview.take_if(|_| !interest.is_source);
            let summaries = self.summaries.take();
            self.summaries = (interest.is_source && interest.has_limits)
                .then(|| summaries.unwrap_or_else(|| self.hub.summaries.subscribe()));
        }
        if (1..=METADATA_BYTES_MAX).contains(&update.shares.len())
            && let Some(cell) = self.sent.cell.filter(|cell| cell.is_relayed())
        {
            self.hub.add_shares(self.record.id, cell, &update.shares);
        }
        if update.node.is_some() || !update.state.is_empty() || !update.reports.is_empty() {
            let node = self.received.apply(update, &self.record)?;
            self.received.id = Some(node.metadata.identity.node_id);
            self.received.unlisted = Some(node);
        }
        Ok(())
    }

    /// Passes the agent to gossip, unless it claims a node id that is not its own.
    fn list_agent(&mut self) {
        if self.recorded_id.is_none() {
            let record = stored::identity(&self.hub.store.image(), self.record.id);
            self.recorded_id = record.and_then(|it| it.value.node_id);
        }
        if self.recorded_id == self.received.id
            && let Some(node) = self.received.unlisted.take()
        {
            self.hub.attached.update(self.record.id, node);
        }
    }

    /// Waits for the agent's address, so that of two members at least one learns of the other.
    fn queue_assignment(&mut self) {
        let assignments = self.assignments.borrow_and_update().clone();
        if self.received.id.is_none() {
            return;
        }
        let cell = match self.recorded_id {
            Some(id) if self.received.id != Some(id) => Some(CellId::SERVERS),
            id => assignments.cell_of(id),
        };
        let Some(cell) = cell else { return };
        let members = Vec::from_iter(assignments.members(cell));
        let mut update = pb::RelayUpdate::default();
        if self.sent.cell != Some(cell) || self.sent.members != members {
            let others = members
                .iter()
                .copied()
                .filter(|id| Some(*id) != self.recorded_id);
            update.assignment = Some(pb::Assignment {
                cell: cell.0,
                seeds: self.hub.attached.addresses(others),
                revision: assignments.revision,
                members: members.iter().map(|id| id.0).collect(),
            });
            (self.sent.cell, self.sent.members) = (Some(cell), members);
        }
        let liveness = self.liveness.borrow_and_update();
        if cell.is_relayed() && *liveness != self.sent.liveness {
            self.sent.liveness.clone_from(&liveness);
            update.liveness.clone_from(&liveness);
        }
        if update != pb::RelayUpdate::default() {
            self.queue.push_back(update);
        }
    }

    fn queue_overview(&mut self) {
        if self.received.is_source {
            let overview = self.overview.borrow_and_update().clone();
            let updates = overview.updates_since(self.sent.overview.as_ref());
            self.queue.extend(updates);
            self.sent.overview = Some(overview);
        }
    }
}

impl Received {
    /// Returns the agent after `update`. Its name and role come from its `record`.
    fn apply(
        &mut self,
        update: pb::AgentUpdate,
        record: &IdentityRecord,
    ) -> Result<Relayed, Status> {
        if let Some(node) = update.node {
            self.node = node;
        }
        if !update.state.is_empty() {
            self.state = update.state;
        }
        wire::apply_reports(&mut self.reports, &update.reports, Instant::now());
        let sizes = self.reports.iter();
        let bytes = sizes.map(|(key, it)| key.len() + 32 * it.report.verdicts.len());
        if bytes.sum::<usize>() > REPORT_BYTES_MAX {
            let message = "skein: this agent reports too many instances";
            return Err(Status::resource_exhausted(message));
        }
        let mut node = wire::decode_node(&self.node, &self.state)
            .ok_or_else(|| Status::invalid_argument("skein: the agent's metadata is invalid"))?;
        node.reports.clusters = self.reports.clone();
        node.metadata.state.quorum = None;
        let identity = &mut node.metadata.identity;
        identity.name = record.name.clone();
        identity.roles = AGENT_ROLES.map(str::to_owned).into();
        (identity.client_addr, identity.peer_addr) = (None, None);
        identity.named_addrs = NamedAddrs {
            admin: identity.named_addrs.admin.take(),
            ..NamedAddrs::default()
        };
        Ok(node)
    }
}

/// Skips the summaries that were missed. Returns `None` if none are wanted.
async fn next_summary(
    summaries: &mut Option<broadcast::Receiver<Arc<Summary>>>,
) -> Option<Arc<Summary>> {
    loop {
        match summaries.as_mut()?.recv().await {
            Err(broadcast::error::RecvError::Lagged(_)) => {}
            received => return received.ok(),
        }
    }
}
