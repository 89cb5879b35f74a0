//! An agent's end of the relay: follows its assignment, and applies what its source sends.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use control_api::agent::relay_client::RelayClient;
use control_api::{MESSAGE_BYTES_MAX, agent as pb};
use futures_util::stream::unfold;
use mesh_gossip::{Gossip, Liveness, Relayed};
use mesh_health::{ClusterMap, Reports};
use mesh_link::Session;
use model::{NodeId, NodeName};
use node_base::state::info::NodeInfo;
use node_services::health::Hosts;
use parking_lot::{Mutex, MutexGuard};
use prometheus_client::metrics::gauge::Gauge;
use proxy_filters::shares::ShareExchange;
use telemetry::Registry;
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::Status;

use crate::cells::links::Links;
use crate::cells::uplink::Uplink;
use crate::cells::{saved, wire};

/// Without a source for this long, the servers count as down and the other cells as unknown.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(2);
/// The relayed verdicts then last until this node has queried the instances itself.
const HANDOVER_TIME: Duration = Duration::from_secs(4);

/// The relay of one agent.
pub struct Client {
    gossip: Arc<Gossip>,
    exchange: Arc<ShareExchange>,
    verdicts: watch::Receiver<Arc<Reports>>,
    /// An output: the nodes of other cells whose instances to avoid.
    hosts: watch::Sender<Hosts>,
    links: watch::Sender<Links>,
    servers: Mutex<BTreeMap<NodeId, Relayed>>,
    cell: Gauge,
}

/// Lists a server's stream until it is dropped.
struct OpenLink<'a> {
    client: &'a Client,
    server: &'a str,
}

impl Client {
    pub fn new(
        gossip: Arc<Gossip>,
        exchange: Arc<ShareExchange>,
        verdicts: watch::Receiver<Arc<Reports>>,
        hosts: watch::Sender<Hosts>,
    ) -> Self {
        Self {
            gossip,
            exchange,
            verdicts,
            hosts,
            links: watch::Sender::default(),
            servers: Mutex::default(),
            cell: Gauge::default(),
        }
    }

    pub fn register(&self, registry: &mut Registry) {
        let help = "The gossip cell that the servers have assigned; 0 if it is their own";
        registry.register("skein_agent_cell", help, self.cell.clone());
    }

    /// Moves gossip to the assigned cell, and notices the loss of all servers. Never returns.
    pub async fn run(self: Arc<Self>, info: Arc<NodeInfo>) {
        tokio::join!(
            self.follow_assignment(&info),
            self.expire_without_source(),
            self.show_cell()
        );
    }

    /// Exchanges updates with `server` until the stream ends.
    pub(crate) async fn exchange(&self, server: &str, session: Session) -> Result<(), Status> {
        let link = OpenLink {
            client: self,
            server,
        };
        let (verdicts, links) = (self.verdicts.clone(), self.links.subscribe());
        let uplink = Uplink::new(server, &self.gossip, verdicts, links, self.exchange.clone());
        let outgoing = unfold(uplink, |mut uplink| async move {
            Some((uplink.next().await?, uplink))
        });
        let mut client = RelayClient::new(session).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let mut updates = client.exchange(outgoing).await?.into_inner();
        while let Some(mut update) = updates.message().await? {
            if update.assignment.is_some() || update.liveness.is_some() {
                link.update(update.assignment.take(), update.liveness.take());
            }
            if self.links.borrow().source() == Some(server) {
                self.apply(update);
            }
        }
        Ok(())
    }

    fn apply(&self, update: pb::RelayUpdate) {
        let now = Instant::now();
        if !update.shares.is_empty() {
            self.exchange.receive(&[update.shares.into()], now);
        }
        if !update.servers.is_empty() {
            self.set_servers(update.servers.iter().filter_map(decode_server).collect());
        }
        if !update.is_complete && update.hosts.is_empty() && update.recovered.is_empty() {
            return;
        }
        self.hosts.send_modify(|hosts| {
            if update.is_complete {
                hosts.clear();
            }
            for name in update
                .recovered
                .iter()
                .flat_map(|it| it.parse::<NodeName>())
            {
                hosts.remove(&name);
            }
            for host in &update.hosts {
                let mut reports = ClusterMap::default();
                wire::apply_reports(&mut reports, &host.reports, now);
                let reports = (!host.is_down).then_some(reports);
                hosts.extend(host.name.parse().ok().map(|name| (name, reports)));
            }
        });
    }

    fn set_servers(&self, servers: BTreeMap<NodeId, Relayed>) {
        let mut known = self.servers();
        for id in known.keys().filter(|id| !servers.contains_key(id)) {
            self.gossip.relay(*id, None);
        }
        for (id, server) in &servers {
            self.gossip.relay(*id, Some(server.clone()));
        }
        *known = servers;
    }

    /// Follows gossip and not the assignments, because a restarted agent is in its saved cell.
    async fn show_cell(&self) {
        let mut own = self.gossip.self_report();
        own.mark_changed();
        while own.changed().await.is_ok() {
            let cell = own.borrow_and_update().position.cell;
            self.cell
                .set(if cell.is_relayed() { cell.0 as i64 } else { 0 });
        }
    }

    async fn follow_assignment(&self, info: &Arc<NodeInfo>) {
        let (mut links, mut entered) = (self.links.subscribe(), None);
        // `self` keeps the sender alive.
        loop {
            let assigned = links.borrow_and_update().cell();
            if let Some(cell) = assigned {
                let id = cell.id;
                self.gossip.set_cell(cell);
                if entered.replace(id) != Some(id) {
                    if id.is_relayed() {
                        tracing::info!(cell = id.0, "gossiping in a cell");
                    } else {
                        self.set_servers(BTreeMap::new());
                    }
                    if let Err(error) = info.with_data_dir(move |dir| saved::save(dir, id)).await {
                        tracing::warn!(%error, "failed to save the gossip cell");
                    }
                }
            }
            let _ = links.changed().await;
        }
    }

    /// Old verdicts are dropped, because they could exclude an instance for the whole outage.
    async fn expire_without_source(&self) {
        let mut links = self.links.subscribe();
        // `self` keeps the sender alive.
        loop {
            drop(links.wait_for(|it| it.source().is_some()).await);
            drop(links.wait_for(|it| it.source().is_none()).await);
            let found = links.wait_for(|it| it.source().is_some());
            if timeout(SOURCE_TIMEOUT, found).await.is_ok() {
                continue;
            }
            let mut servers = self.servers().clone();
            for server in servers.values_mut() {
                let has_left = server.liveness.filter(|it| *it == Liveness::Left);
                server.liveness = has_left.or(Some(Liveness::Down));
            }
            self.set_servers(servers);
            let found = links.wait_for(|it| it.source().is_some());
            if timeout(HANDOVER_TIME, found).await.is_err() {
                self.hosts.send_replace(Hosts::new());
            }
        }
    }

    fn servers(&self) -> MutexGuard<'_, BTreeMap<NodeId, Relayed>> {
        self.servers.lock()
    }
}

impl OpenLink<'_> {
    fn update(&self, assignment: Option<pb::Assignment>, liveness: Option<pb::ServerLiveness>) {
        let update = |it: &mut Links| it.update(self.server, assignment, liveness, random());
        self.client.links.send_modify(update);
    }
}

impl Drop for OpenLink<'_> {
    fn drop(&mut self) {
        let remove = |links: &mut Links| links.remove(self.server, random());
        self.client.links.send_modify(remove);
    }
}

fn random() -> usize {
    rand::random::<u16>().into()
}

fn decode_server(server: &pb::RelayedServer) -> Option<(NodeId, Relayed)> {
    let mut node = wire::decode_node(server.node.as_ref()?, &server.state)?;
    node.liveness.get_or_insert(match server.is_alive {
        true => Liveness::Alive,
        false => Liveness::Down,
    });
    Some((node.metadata.identity.node_id, node))
}
