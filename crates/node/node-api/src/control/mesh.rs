//! `skein.v1.Mesh`: the read-only `status`, `peers`, `explain` and `graph` calls.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use control_api::v1;
use control_api::v1::mesh_server::Mesh;
use mesh_gossip::{Liveness, Peer, Peers, Via};
use mesh_health::{HealthView, PeerReports, Report, Reports, Verdict};
use mesh_report::scope::Scope;
use node_base::state::active_config::ActiveConfig;
use node_base::state::info::NodeInfo;
use node_config::history::Access;
use node_observe::status::board::{addresses, unix_seconds};
use node_observe::status::handle::StatusHandle;
use node_proxy::discovery::registrations::Registrations;
use node_proxy::discovery::{dns, health};
use proxy_config::Time;
use proxy_config::compiled::{Cluster, DiscoveryTarget, Endpoint, Labels, Route};
use proxy_dns::DnsDiscovery;
use proxy_inspect::explain::{
    EndpointHealth, ExplainRequest, ExplainedEjection, Explanation, HashInput, HashedEndpoint,
    LiveState, PageState, explain_for_team, explain_live,
};
use proxy_server::ProxyServer;
use store_server::{StoreServer, caller_of};
use tokio::sync::watch;
use tonic::{Request, Response, Status};

use super::team_status;

/// Serves this node's view of the mesh. Needs neither a quorum nor an open store.
#[derive(Clone)]
pub struct MeshService {
    pub info: Arc<NodeInfo>,
    pub status: StatusHandle,
    pub proxy: Arc<ProxyServer>,
    pub registrations: Arc<Registrations>,
    pub dns: Arc<DnsDiscovery>,
    pub active: watch::Receiver<Arc<ActiveConfig>>,
    pub peers: watch::Receiver<Arc<Peers>>,
    pub health: watch::Receiver<Arc<HealthView>>,
    /// The results of this node's own health checks.
    pub local_reports: watch::Receiver<Arc<Reports>>,
    /// Set where the callers are the store's users, whose permissions then limit the status.
    pub users: Option<StoreServer>,
}

impl Mesh for MeshService {
    async fn status(
        &self,
        request: Request<v1::StatusRequest>,
    ) -> Result<Response<v1::StatusResponse>, Status> {
        let mut status = self.status.mesh_status();
        if let Some(server) = &self.users {
            let image = server.store().image();
            let access = Access::new(&image, &caller_of(&request));
            if !access.reads_all() {
                for node in &mut status.nodes {
                    team_status::restrict(node, &|it| access.may_read_namespace(it));
                }
            }
        }
        Ok(Response::new(status))
    }

    async fn peers(
        &self,
        _: Request<v1::PeersRequest>,
    ) -> Result<Response<v1::PeersResponse>, Status> {
        let peers = self.peers.borrow().clone();
        let local = Peer {
            metadata: self.status.metadata(),
            generation: self.info.generation,
            liveness: Liveness::Alive,
            since: self.info.started,
            foreign: false,
            reports: PeerReports::default(),
            via: Via::Gossip,
        };
        let mut all: Vec<v1::Peer> = std::iter::once(&local)
            .chain(peers.iter())
            .map(describe)
            .collect();
        all.sort_by(|a, b| a.name.cmp(&b.name).then(a.id.cmp(&b.id)));
        let answered_by = self.info.options.name.to_string();
        Ok(Response::new(v1::PeersResponse {
            peers: all,
            answered_by,
        }))
    }

    async fn explain(
        &self,
        request: Request<v1::ExplainRequest>,
    ) -> Result<Response<v1::ExplainResponse>, Status> {
        let explanation = self.explanation(request.into_inner(), None)?;
        let json = explanation.to_wire().to_string();
        let answered_by = self.info.options.name.to_string();
        Ok(Response::new(v1::ExplainResponse {
            json: json.into(),
            answered_by,
        }))
    }

    async fn graph(
        &self,
        _: Request<v1::GraphRequest>,
    ) -> Result<Response<v1::GraphResponse>, Status> {
        let active = self.active.borrow().clone();
        let resolve = |cluster: &Arc<Cluster>| self.resolved_cluster(cluster);
        let graph = proxy_inspect::graph::graph_with(&active.compiled.config, &resolve);
        let json = serde_json::to_vec(&graph)
            .map_err(|error| Status::internal(format!("skein: {error}")))?;
        let answered_by = self.info.options.name.to_string();
        Ok(Response::new(v1::GraphResponse {
            json: json.into(),
            answered_by,
        }))
    }
}

/// The runtime state that `explain` adds to the config.
struct NodeLiveState<'a> {
    service: &'a MeshService,
    health: &'a HealthView,
    peers: &'a Peers,
}

impl LiveState for NodeLiveState<'_> {
    fn health(&self, cluster: &Cluster, endpoint: &Endpoint) -> EndpointHealth {
        let (key, address) = (&cluster.key, endpoint.address);
        EndpointHealth {
            verdict: health::verdict(self.health.health(key, address)),
            unhealthy_by: match endpoint.socket {
                None => self.service.unhealthy_reporters(self.peers, key, address),
                // A Unix socket is local to each node, so the peers' reports do not apply.
                Some(_) => self
                    .service
                    .unhealthy_reporters(&Peers::default(), key, address),
            },
            ejected: self.service.ejection(key, address),
            slow_start_percent: self.service.proxy.slow_start_percent(key, address),
            connect_backoff: self.service.connect_backoff(key, address),
        }
    }

    fn cluster(&self, cluster: &Arc<Cluster>) -> Arc<Cluster> {
        self.service.resolved_cluster(cluster)
    }

    fn is_in_panic_mode(&self, cluster: &Cluster, subset: Option<&Labels>) -> bool {
        self.service.proxy.is_in_panic_mode(&cluster.key, subset)
    }

    fn is_held(&self, cluster: &Cluster, subset: Option<&Labels>, endpoint: &Endpoint) -> bool {
        let proxy = &self.service.proxy;
        proxy.is_held(&cluster.key, subset, endpoint.address)
    }

    fn hashed_endpoint(
        &self,
        cluster: &Cluster,
        subset: Option<&Labels>,
        request: Option<&HashInput<'_>>,
    ) -> Option<HashedEndpoint> {
        let proxy = &self.service.proxy;
        Some(match proxy.hashed_endpoint(&cluster.key, subset, request) {
            Ok(endpoint) => HashedEndpoint::Endpoint(endpoint),
            Err(reason) => HashedEndpoint::WhyNot(reason.to_owned()),
        })
    }

    fn maintenance_page(&self, route: &Route) -> Option<PageState> {
        self.service.proxy.file_roots().maintenance_page(route)
    }

    fn root_failure(&self, route: &Route) -> Option<String> {
        self.service.proxy.file_roots().failure(route)
    }

    fn unused(&self, cluster: &Cluster) -> Vec<String> {
        let registry = self.service.registrations.registry();
        let lookups = cluster.lookups.iter();
        let each = lookups.flat_map(|lookup| match &lookup.origin {
            DiscoveryTarget::Service(name) => registry.unused_by(cluster, name),
            DiscoveryTarget::Name(_) | DiscoveryTarget::LocalInstances(_) => Vec::new(),
        });
        each.collect()
    }

    fn discovery_targets(&self, cluster: &Cluster) -> Vec<String> {
        let lookups = cluster.lookups.iter();
        lookups
            .map(|lookup| dns::describe_lookup(&self.service.dns, lookup))
            .collect()
    }
}

impl MeshService {
    /// How this node would route the request, as far as it concerns `scope`.
    pub fn explanation(
        &self,
        request: v1::ExplainRequest,
        scope: Option<&Scope>,
    ) -> Result<Explanation, Status> {
        let query = explain_query(request)?;
        let health = self.health.borrow().clone();
        let active = self.active.borrow().clone();
        let peers = self.peers.borrow().clone();
        let live = NodeLiveState {
            service: self,
            health: &health,
            peers: &peers,
        };
        let config = &active.compiled.config;
        Ok(match scope {
            Some(it) => explain_for_team(config, &query, &live, &|own| it.namespaces.contains(own)),
            None => explain_live(config, &query, &live),
        })
    }

    /// The cluster with its discovered endpoints.
    fn resolved_cluster(&self, cluster: &Arc<Cluster>) -> Arc<Cluster> {
        let resolved = self.proxy.cluster(&cluster.key);
        resolved.unwrap_or_else(|| Arc::clone(cluster))
    }

    /// How much longer this node skips the endpoint after a failed connect.
    fn connect_backoff(&self, cluster: &str, address: SocketAddr) -> Option<Time> {
        let remaining = self.proxy.connect_backoff(cluster, address)?;
        // Round up to whole milliseconds, so that the result is never 0.
        Some(Time(Duration::from_millis(
            remaining.as_millis() as u64 + 1,
        )))
    }

    /// The endpoint's outlier ejection on this node, if any.
    fn ejection(&self, cluster: &str, address: SocketAddr) -> Option<ExplainedEjection> {
        let (reason, remaining) = self.proxy.ejection(cluster, address)?;
        Some(ExplainedEjection {
            reason: reason.to_owned(),
            remaining: Time(Duration::from_secs(remaining.as_secs())),
        })
    }

    /// The names of the nodes that report the endpoint as unhealthy.
    fn unhealthy_reporters(
        &self,
        peers: &Peers,
        cluster: &str,
        address: SocketAddr,
    ) -> Vec<String> {
        let is_unhealthy =
            |report: &Report| report.verdicts.get(&address) == Some(&Verdict::Unhealthy);
        let local = self
            .local_reports
            .borrow()
            .get(cluster)
            .is_some_and(is_unhealthy);
        let others = peers
            .alive()
            .filter(|peer| {
                peer.reports
                    .fresh(cluster, Instant::now())
                    .is_some_and(is_unhealthy)
            })
            .map(|peer| peer.metadata.identity.name.to_string());
        let local = local.then(|| self.info.options.name.to_string());
        let mut names: Vec<String> = local.into_iter().chain(others).collect();
        names.sort();
        names
    }
}

/// Builds the request to explain. An explicit host overrides the URL's.
fn explain_query(request: v1::ExplainRequest) -> Result<ExplainRequest, Status> {
    let mut query = ExplainRequest::get(&request.url)
        .map_err(|error| Status::invalid_argument(format!("skein: {error}")))?;
    let is_host = |header: &v1::Header| header.name.eq_ignore_ascii_case("host");
    let (hosts, headers): (Vec<_>, Vec<_>) = request.headers.into_iter().partition(is_host);
    let mut hosts = hosts
        .into_iter()
        .map(|header| header.value)
        .chain([request.host]);
    if let Some(host) = hosts.rfind(|host| !host.is_empty()) {
        query.host = host;
    }
    if !request.method.is_empty() {
        query.method = request.method;
    }
    for v1::Header { name, value } in headers {
        if name == ExplainRequest::CLIENT_IP_HEADER {
            let invalid =
                |_| Status::invalid_argument(format!("skein: {name} is not an IP address"));
            query.client_ip = Some(value.parse().map_err(invalid)?);
        } else {
            query.headers.push((name, value));
        }
    }
    Ok(query)
}

fn describe(peer: &Peer) -> v1::Peer {
    let identity = &peer.metadata.identity;
    let mut shown = v1::Peer {
        name: identity.name.to_string(),
        id: identity.node_id.0,
        mesh_id: identity.mesh_id.map_or(0, |mesh| mesh.0),
        since: unix_seconds(peer.since),
        foreign: peer.foreign,
        addresses: Some(addresses(&peer.metadata)),
        version: identity.version.clone(),
        zone: identity.zone.clone().unwrap_or_default(),
        labels: identity.labels.clone().into_iter().collect(),
        roles: identity.roles.clone(),
        config_revision: peer.metadata.state.config_revision.0,
        load_percent: u32::from(peer.metadata.state.load_percent),
        ..v1::Peer::default()
    };
    shown.set_liveness(match peer.liveness {
        Liveness::Alive => v1::Liveness::Alive,
        Liveness::Down => v1::Liveness::Down,
        Liveness::Left => v1::Liveness::Left,
    });
    shown
}
