//! Finds the endpoints that are listeners of this node, so that the proxy can end loops.
//!
//! An HTTP request may pass a listener several times on purpose, so its hops are counted (see
//! `http::request::hops`). Connections and datagrams have no place for a count, so the listeners
//! that would relay them are examined instead.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use proxy_config::Bind;
use proxy_config::compiled::{Cluster, Listener, Protocol};
use tokio::time::Instant;

use crate::by_address::ByAddress;
use crate::cluster::is_own_address;
use crate::context::active_listener::{ActiveListener, ListenerRole};
use crate::net::bind::{BindAddress, Transport};

/// How long results are kept. A machine gains and loses addresses, as with keepalived.
const RESULT_LIFETIME: Duration = Duration::from_secs(30);

/// Returns a configured cluster with its discovered endpoints.
pub(super) type Discover<'a> = &'a dyn Fn(&Arc<Cluster>) -> Option<Arc<Cluster>>;

/// The edge listeners of one config, and the endpoints that were found to lead to them.
#[derive(Debug, Default)]
pub(super) struct OwnListeners {
    /// Sorted.
    ports: Box<[u16]>,
    bound: Box<[(BindAddress, Arc<Listener>)]>,
    /// By the address of the cluster.
    results: RefCell<ByAddress<Rc<OwnEndpoints>>>,
    local_ips: RefCell<HashMap<IpAddr, bool>>,
    expires: Cell<Option<Instant>>,
}

/// The endpoints of a cluster that lead back to this node.
#[derive(Debug)]
pub(super) struct OwnEndpoints {
    /// Keeps its address from being reused.
    _cluster: Arc<Cluster>,
    /// The ports of those that reach an HTTP listener. The cluster's other endpoints with such a
    /// port are taken for the same listener on other nodes.
    pub(super) http_ports: Vec<u16>,
    /// Those from which a connection or datagram would be relayed in a loop.
    pub(super) looping: Vec<BindAddress>,
}

/// Where the traffic to a listener can go.
#[derive(Debug, Default)]
struct Paths {
    reaches_http: bool,
    /// Some path leads to anything but another listener that relays.
    has_exit: bool,
}

impl OwnListeners {
    pub(super) fn new(listeners: &BTreeMap<BindAddress, ActiveListener>) -> Self {
        let edge = (listeners.iter()).filter(|(_, it)| matches!(it.role, ListenerRole::Edge));
        let bound: Box<[_]> = edge.map(|(bind, it)| (*bind, it.config.clone())).collect();
        let mut ports = Vec::from_iter(bound.iter().map(|(bind, _)| bind.address.port()));
        ports.sort_unstable();
        ports.dedup();
        Self {
            ports: ports.into(),
            bound,
            ..Self::default()
        }
    }

    /// Whether any listener has this port. If not, an endpoint needs no further check.
    #[inline]
    pub(super) fn has_port(&self, port: u16) -> bool {
        self.ports.binary_search(&port).is_ok()
    }

    /// Examines a cluster that includes its discovered endpoints, or returns the earlier result.
    pub(super) fn endpoints(
        &self,
        cluster: &Arc<Cluster>,
        discover: Discover<'_>,
    ) -> Rc<OwnEndpoints> {
        let key = Arc::as_ptr(cluster).addr();
        if let Some(known) = self.results.borrow().get(&key) {
            return known.clone();
        }
        let found = Rc::new(self.examine(cluster, discover));
        self.results.borrow_mut().insert(key, found.clone());
        found
    }

    /// Forgets old results.
    pub(super) fn sweep(&self, now: Instant) {
        if self.expires.get().is_none_or(|end| end <= now) {
            self.expires.set(Some(now + RESULT_LIFETIME));
            self.results.borrow_mut().clear();
            self.local_ips.borrow_mut().clear();
        }
    }

    #[cold]
    fn examine(&self, cluster: &Arc<Cluster>, discover: Discover<'_>) -> OwnEndpoints {
        let (mut http_ports, mut looping) = (Vec::new(), Vec::new());
        for address in addresses(cluster).flatten() {
            for transport in [Transport::Tcp, Transport::Udp] {
                let Some(listener) = self.at(transport, address) else {
                    continue;
                };
                let paths = self.follow(listener, transport, discover);
                if paths.reaches_http && transport == Transport::Tcp {
                    http_ports.push(address.port());
                }
                // Such a cluster may also list other nodes, which would send the traffic back.
                let lists_itself = targets(listener).any(|it| it.key == cluster.key);
                if lists_itself || !paths.has_exit {
                    looping.push(BindAddress { transport, address });
                }
            }
        }
        OwnEndpoints {
            _cluster: cluster.clone(),
            http_ports,
            looping,
        }
    }

    fn follow(&self, first: &Listener, transport: Transport, discover: Discover<'_>) -> Paths {
        let (mut paths, mut reached, mut position) = (Paths::default(), vec![first], 0);
        while let Some(&listener) = reached.get(position) {
            position += 1;
            paths.reaches_http |= matches!(listener.protocol, Protocol::Http(_));
            paths.has_exit |= targets(listener).next().is_none();
            for cluster in targets(listener).map(discover) {
                let all = Vec::from_iter(cluster.iter().flat_map(|it| addresses(it)));
                paths.has_exit |= all.is_empty();
                for address in all {
                    match address.and_then(|it| self.at(transport, it)) {
                        Some(next) if reached.iter().any(|it| it.name == next.name) => {}
                        Some(next) => reached.push(next),
                        None => paths.has_exit = true,
                    }
                }
            }
        }
        paths
    }

    /// The listener that traffic to `address` arrives at.
    fn at(&self, transport: Transport, address: SocketAddr) -> Option<&Listener> {
        let is_local = |ip| {
            let mut known = self.local_ips.borrow_mut();
            *(known.entry(ip)).or_insert_with(|| is_own_address((ip, address.port()).into()))
        };
        let (_, listener) = self.bound.iter().find(|(bound, _)| {
            let (ip, port) = (Some(bound.address.ip()), bound.address.port());
            bound.transport == transport && Bind { ip, port }.accepts(address, is_local)
        })?;
        Some(listener)
    }
}

/// The address of each endpoint; `None` for a Unix socket or an instance of a Service.
fn addresses(cluster: &Cluster) -> impl Iterator<Item = Option<SocketAddr>> {
    let endpoints = cluster.endpoints.iter();
    endpoints.map(|it| (it.socket.is_none() && cluster.service.is_none()).then_some(it.address))
}

/// The clusters that a listener relays to. An HTTP listener has none.
fn targets(listener: &Listener) -> impl Iterator<Item = &Arc<Cluster>> {
    let splits = match &listener.protocol {
        Protocol::Http(_) => Vec::new(),
        Protocol::Tcp(tcp) => vec![&tcp.to],
        Protocol::Udp(udp) => vec![&udp.to],
        Protocol::TlsPassthrough(tls) => {
            let routes = tls.routes.routes().iter().map(|route| &route.to);
            routes.chain(&tls.to).collect()
        }
    };
    let all = splits.into_iter().flat_map(|split| &split.targets);
    all.map(|target| &target.cluster)
}
