//! Fetches the reports of the mesh's nodes.

pub(super) mod impact;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use control_api::report::reporting_server::ReportingServer;
use control_api::report::reports_server::ReportsServer;
use futures_util::future::join_all;
use lifecycle::Shutdown;
use mesh_gossip::{Liveness, Peers};
use mesh_report::report::{DialTarget, Report, ReportRequest};
use model::NodeName;
use node_base::blocking;
use node_base::state::info::NodeInfo;
use node_base::state::store::StoreHandle;
use store_server::PeerChannels;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, timeout_at};

use super::agents::{AttachedAgents, ReportingService};
use super::local::LocalReports;
use super::peer_port::{self, ReportService};
use super::traffic_log::unix_ms;
use super::wire::{self, FetchError, MESSAGES};

/// The role that a server with an xDS port gossips.
pub const XDS_ROLE: &str = "xds";

/// How long one node has to respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The calls that one fetch has in flight. Further nodes wait for their turn.
const CALLS_MAX: usize = 64;

/// The result of asking several nodes.
#[derive(Debug, Clone, Default)]
pub struct Fetched {
    pub reports: BTreeMap<NodeName, Report>,
    /// For each report, how it was fetched.
    pub round_trips: BTreeMap<NodeName, RoundTrip>,
    /// The nodes without a report, each with a reason that can follow its name, such as "is down".
    pub missing: BTreeMap<NodeName, String>,
    /// Those of them that were called, and did not respond.
    pub unresponsive: BTreeSet<NodeName>,
    /// Those of them that were not called, because they had stopped cleanly.
    pub stopped: BTreeSet<NodeName>,
}

/// The timing of one call.
#[derive(Debug, Clone, Copy, Default)]
pub struct RoundTrip {
    /// This node's wall clock at the start, in milliseconds since the Unix epoch.
    pub sent_ms: u64,
    pub duration: Duration,
}

/// Reaches the report of any node. Cheap to clone.
#[derive(Clone)]
pub struct Reporters {
    info: Arc<NodeInfo>,
    local: LocalReports,
    store: StoreHandle,
    peers: watch::Receiver<Arc<Peers>>,
    servers: PeerChannels,
    agents: AttachedAgents,
    includes_unseen: bool,
}

/// Where a node's report comes from.
enum Source {
    Local,
    PeerPort(String),
    Agent,
}

impl Reporters {
    pub fn new(
        info: Arc<NodeInfo>,
        local: LocalReports,
        store: StoreHandle,
        peers: watch::Receiver<Arc<Peers>>,
        servers: PeerChannels,
    ) -> Self {
        Self {
            info,
            local,
            store,
            peers,
            servers,
            agents: AttachedAgents::default(),
            includes_unseen: false,
        }
    }

    pub fn local(&self) -> &LocalReports {
        &self.local
    }

    /// The service for a server's peer port.
    pub fn peer_service(&self) -> ReportsServer<ReportService> {
        let service = ReportService {
            info: Arc::clone(&self.info),
            local: self.local.clone(),
        };
        ReportsServer::new(service).with_limits(MESSAGES)
    }

    /// The service that agents attach to, for a server's client port.
    pub fn agent_service(&self, shutdown: &Shutdown) -> ReportingServer<ReportingService> {
        let service = ReportingService {
            agents: self.agents.clone(),
            shutdown: shutdown.clone(),
        };
        ReportingServer::new(service).with_limits(MESSAGES)
    }

    /// Asks every node, this one included. An agent gets only its own report.
    pub async fn all(&self, request: &ReportRequest) -> Fetched {
        self.fetch(self.sources(), request).await
    }

    /// Reporters that also try the nodes that gossip has lost, which may cost a timeout.
    pub fn including_unseen(&self) -> Self {
        Self {
            includes_unseen: true,
            ..self.clone()
        }
    }

    /// Asks every node for a checkup in which it dials its ports in `plan`. All are asked at once,
    /// because the responses are small, and each may wait for a blocked port.
    pub async fn checkups(&self, mut plan: BTreeMap<String, Vec<DialTarget>>) -> Fetched {
        let mut calls = Vec::new();
        for (name, source) in self.sources() {
            let request = ReportRequest {
                checkup: Some(plan.remove(name.as_str()).unwrap_or_default()),
                ..ReportRequest::default()
            };
            calls.push(async move { self.fetch([(name, source)].into(), &request).await });
        }
        let mut all = Fetched::default();
        for fetched in join_all(calls).await {
            all.reports.extend(fetched.reports);
            all.missing.extend(fetched.missing);
            all.unresponsive.extend(fetched.unresponsive);
            all.stopped.extend(fetched.stopped);
        }
        all
    }

    /// Asks the nodes with these names.
    pub async fn named(&self, names: &[NodeName], request: &ReportRequest) -> Fetched {
        let mut known = self.sources();
        let mut sources = BTreeMap::new();
        for name in names {
            let source = || known.remove(name).unwrap_or(Err(FetchError::Unknown));
            sources.entry(name.clone()).or_insert_with(source);
        }
        self.fetch(sources, request).await
    }

    /// Asks the servers that have an xDS port about it. Without any, this costs no call.
    pub async fn xds(&self) -> Fetched {
        let request = ReportRequest {
            xds: true,
            ..ReportRequest::default()
        };
        self.named(&self.xds_servers(), &request).await
    }

    fn xds_servers(&self) -> Vec<NodeName> {
        let peers = self.peers.borrow().clone();
        let peers = peers.iter().filter(|peer| !peer.foreign);
        let others = peers
            .map(|peer| &peer.metadata.identity)
            .filter(|identity| identity.roles.iter().any(|role| role == XDS_ROLE));
        let mut names = Vec::from_iter(others.map(|identity| identity.name.clone()));
        let options = &self.info.options;
        names.extend(options.xds.as_ref().map(|_| options.name.clone()));
        names
    }

    /// The nodes of the mesh. One that gossip knows to be gone is not called, so that it does not
    /// delay every fetch until the timeout.
    fn sources(&self) -> BTreeMap<NodeName, Result<Source, FetchError>> {
        let peers = self.peers.borrow().clone();
        let mut sources = BTreeMap::new();
        for peer in peers.iter().filter(|peer| !peer.foreign) {
            let identity = &peer.metadata.identity;
            let source = match (peer.liveness, identity.peer()) {
                (Liveness::Alive, Some(address)) => Ok(Source::PeerPort(address.to_string())),
                (Liveness::Alive, None) => Ok(Source::Agent),
                // A node that replaced this one may have its name.
                _ if sources.contains_key(&identity.name) => continue,
                (Liveness::Down, _) => Err(FetchError::Down),
                (Liveness::Left, _) => continue,
            };
            sources.insert(identity.name.clone(), source);
        }
        if self.info.is_agent() {
            (sources.values_mut()).for_each(|source| *source = Err(FetchError::NotAServer));
        }
        if self.includes_unseen {
            let departed = peers.iter().filter(|peer| peer.liveness == Liveness::Left);
            let departed = Vec::from_iter(departed.map(|peer| &peer.metadata.identity.name));
            let attached = self
                .agents
                .names()
                .into_iter()
                .filter(|it| !departed.contains(&it));
            sources.extend(attached.map(|name| (name, Ok(Source::Agent))));
        }
        let links = self
            .store
            .get()
            .map(|store| store.peer_stats())
            .unwrap_or_default();
        let may_respond = |id| links.get(&id).is_none_or(|link| link.active != Some(false));
        // An agent can falsify gossip, so the records of members take precedence.
        let status = self.store.get().map(|store| store.status());
        for member in status.iter().flat_map(|status| status.members()) {
            let Ok(name) = member.name.parse::<NodeName>() else {
                continue;
            };
            let source = match peers.peer(member.id).map(|peer| peer.liveness) {
                Some(Liveness::Alive) => Ok(Source::PeerPort(member.peer_addr.clone())),
                _ if matches!(sources.get(&name), Some(Ok(_))) => continue,
                Some(Liveness::Left) => Err(FetchError::Left),
                _ if self.includes_unseen && may_respond(member.id) => {
                    Ok(Source::PeerPort(member.peer_addr.clone()))
                }
                Some(Liveness::Down) | None => Err(FetchError::Down),
            };
            sources.insert(name, source);
        }
        sources.insert(self.info.options.name.clone(), Ok(Source::Local));
        sources
    }

    async fn fetch(
        &self,
        sources: BTreeMap<NodeName, Result<Source, FetchError>>,
        request: &ReportRequest,
    ) -> Fetched {
        let (parts, permits) = (wire::encode_request(request), Semaphore::new(CALLS_MAX));
        let mut calls = Vec::new();
        for (name, source) in sources {
            let (parts, permits) = (parts.clone(), &permits);
            calls.push(async move {
                let _permit = permits.acquire().await;
                let deadline = Instant::now() + RESPONSE_TIMEOUT;
                let result = match source {
                    Ok(source) => self.call(&name, source, request, parts, deadline).await,
                    Err(error) => Err(error),
                };
                (name, result)
            });
        }
        let mut fetched = Fetched::default();
        for (name, result) in join_all(calls).await {
            match result {
                Ok((report, round_trip)) => {
                    fetched.round_trips.insert(name.clone(), round_trip);
                    fetched.reports.insert(name, report);
                }
                Err(error) => {
                    if matches!(error, FetchError::Timeout | FetchError::Call(_)) {
                        fetched.unresponsive.insert(name.clone());
                    } else if matches!(error, FetchError::Left) {
                        fetched.stopped.insert(name.clone());
                    }
                    fetched.missing.insert(name, error.to_string());
                }
            }
        }
        if !request.timeline || self.info.is_agent() {
            return fetched;
        }
        let traffic = self.local.traffic.clone();
        blocking::run(move || {
            traffic.keep_timelines(fetched.reports.values());
            fetched
        })
        .await
    }

    /// `parts` is `request` in its wire form.
    async fn call(
        &self,
        name: &NodeName,
        source: Source,
        request: &ReportRequest,
        parts: Bytes,
        deadline: Instant,
    ) -> Result<(Report, RoundTrip), FetchError> {
        let (sent_ms, started) = (unix_ms(), Instant::now());
        let round_trip = || RoundTrip {
            sent_ms,
            duration: started.elapsed(),
        };
        let json = match &source {
            Source::Local => return Ok((self.local.report(request).await, round_trip())),
            Source::PeerPort(address) => {
                let call = peer_port::get(&self.servers, self.info.mesh_id(), name, address, parts);
                timeout_at(deadline, call).await
            }
            Source::Agent => timeout_at(deadline, self.agents.get(name, parts)).await,
        };
        let json = json.map_err(|_| FetchError::Timeout)??;
        let round_trip = round_trip();
        let report = blocking::run(move || wire::decode(&json)).await?;
        Ok((report, round_trip))
    }
}
