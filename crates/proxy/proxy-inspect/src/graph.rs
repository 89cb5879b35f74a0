//! `skein graph`: the compiled config as a graph of listener → virtual host → route → cluster →
//! endpoint.
//!
//! The graph holds no measurements; callers join rates by node id.

mod render;

use std::collections::BTreeSet;
use std::sync::Arc;

use proxy_config::compiled::{
    CaSource, CertificateSource, Cluster, Clusters, CompiledConfig, Listener, Protocol, Split,
};
use proxy_config::filter::FilterConfig;
use proxy_config::{Name, VirtualHost};
use serde::{Deserialize, Serialize};

/// A graph whose edges follow the flow of requests.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Graph {
    /// The nodes, each once, listeners first.
    pub nodes: Vec<GraphNode>,
    /// The edges.
    pub edges: Vec<GraphEdge>,
}

/// A node of a [`Graph`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GraphNode {
    /// Unique and stable, such as `cluster:default/web`.
    pub id: String,
    /// The type of the node.
    pub kind: GraphNodeKind,
    /// The text to display.
    pub label: String,
    /// The filters that a listener, virtual host or route defines, in order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub filters: Vec<String>,
    /// A route's `skip_filters`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub skip_filters: Vec<String>,
}

/// The type of a [`GraphNode`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GraphNodeKind {
    /// A bound address.
    Listener,
    /// A group of domains.
    VirtualHost,
    /// A route.
    Route,
    /// A group of endpoints.
    Cluster,
    /// An upstream address.
    Endpoint,
    /// A certificate or CA bundle used by a listener or cluster.
    Secret,
}

/// An edge of a [`Graph`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GraphEdge {
    /// The id of the source node.
    pub from: String,
    /// The id of the target node.
    pub to: String,
    /// A weight such as `90/100`, or another annotation; may be empty.
    pub label: String,
    /// Whether it stands for mirrored requests or a filter's calls, which are not the client's own.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_side_call: bool,
}

/// The graph of what one node runs.
pub fn graph(config: &CompiledConfig) -> Graph {
    graph_with(config, &Arc::clone)
}

/// Like [`graph`], but passes each cluster through `with_discovered` to add its discovered
/// endpoints.
pub fn graph_with(
    config: &CompiledConfig,
    with_discovered: &dyn Fn(&Arc<Cluster>) -> Arc<Cluster>,
) -> Graph {
    let mut builder = Builder {
        graph: Graph::default(),
        known: BTreeSet::new(),
        clusters: &config.clusters,
        with_discovered,
    };
    for listener in config.listeners.values() {
        builder.listener(listener);
    }
    // Service calls start at no listener, so their virtual hosts are roots.
    for host in config.services.router().virtual_hosts() {
        builder.virtual_host(host);
    }
    // A local cluster repeats some instances of the outbound one.
    for cluster in config.clusters.values().filter(|it| !it.is_local()) {
        builder.cluster(cluster);
    }
    builder.graph
}

struct Builder<'a> {
    graph: Graph,
    known: BTreeSet<String>,
    clusters: &'a Clusters,
    with_discovered: &'a dyn Fn(&Arc<Cluster>) -> Arc<Cluster>,
}

impl Builder<'_> {
    /// Adds a node, and returns whether it is new.
    fn node(&mut self, id: &str, kind: GraphNodeKind, label: String) -> bool {
        let is_new = self.known.insert(id.to_owned());
        if is_new {
            self.graph.nodes.push(GraphNode {
                id: id.to_owned(),
                kind,
                label,
                filters: Vec::new(),
                skip_filters: Vec::new(),
            });
        }
        is_new
    }

    /// Adds filters to the node that was added last, and edges to the clusters that they call.
    fn filters(&mut self, filters: &[Arc<FilterConfig>], skipped: &[Name]) {
        let Some(node) = self.graph.nodes.last_mut() else {
            return;
        };
        node.filters = filters.iter().map(|filter| filter_label(filter)).collect();
        node.skip_filters = skipped.iter().map(ToString::to_string).collect();
        let from = node.id.clone();
        for filter in filters {
            let called = filter.kind.clusters().into_iter();
            for cluster in called.filter_map(|name| self.clusters.get(name)) {
                let to = self.cluster(cluster);
                self.side_call(&from, &to, format!("called by {}", filter.id.name));
            }
        }
    }

    fn edge(&mut self, from: &str, to: &str, label: String) {
        self.graph.edges.push(GraphEdge {
            from: from.to_owned(),
            to: to.to_owned(),
            label,
            is_side_call: false,
        });
    }

    fn side_call(&mut self, from: &str, to: &str, label: String) {
        self.graph.edges.push(GraphEdge {
            from: from.to_owned(),
            to: to.to_owned(),
            label,
            is_side_call: true,
        });
    }

    fn listener(&mut self, listener: &Listener) {
        let id = format!(
            "listener:{}/{}",
            listener.name.namespace, listener.name.name
        );
        let label = format!(
            "{} {} {}",
            listener.name,
            listener.protocol_description(),
            listener.bind
        );
        self.node(&id, GraphNodeKind::Listener, label);
        self.filters(listener.filters(), &[]);
        if let Some(tls) = &listener.tls {
            let client = tls.client.iter().map(|client| &client.trusted_ca);
            self.secrets(&id, tls.certificates.iter(), client);
        }
        match &listener.protocol {
            Protocol::Http(http) => {
                for host in http.router.virtual_hosts() {
                    let host_id = self.virtual_host(host);
                    self.edge(&id, &host_id, String::new());
                }
            }
            Protocol::Tcp(tcp) => self.split(&id, &tcp.to),
            Protocol::Udp(udp) => self.split(&id, &udp.to),
            Protocol::TlsPassthrough(tls) => {
                let name = &listener.name;
                for (index, route) in tls.routes.routes().iter().enumerate() {
                    let route_id = format!("tls_route:{}/{}/{index}", name.namespace, name.name);
                    let label = format!("routes[{index}] {route}");
                    self.node(&route_id, GraphNodeKind::Route, label);
                    self.edge(&id, &route_id, String::new());
                    self.split(&route_id, &route.to);
                }
                if let Some(to) = &tls.to {
                    self.split(&id, to);
                }
            }
        }
    }

    /// The Secrets that a node of the graph uses.
    fn secrets<'a>(
        &mut self,
        user: &str,
        certificates: impl Iterator<Item = &'a CertificateSource>,
        trusted: impl Iterator<Item = &'a CaSource>,
    ) {
        let certificates = certificates.filter_map(|source| match source {
            CertificateSource::Secret { name, .. } => Some((name, "certificate")),
            CertificateSource::Files { .. } => None,
        });
        let trusted = trusted.filter_map(|source| match source {
            CaSource::Secret { name, .. } => Some((name, "trusted_ca")),
            CaSource::File(_) => None,
        });
        for (name, label) in certificates.chain(trusted) {
            let id = format!("secret:{}/{}", name.namespace, name.name);
            self.node(&id, GraphNodeKind::Secret, name.to_string());
            self.edge(user, &id, label.to_owned());
        }
    }

    fn virtual_host(&mut self, host: &VirtualHost) -> String {
        let name = host.name();
        let id = format!("virtual_host:{}/{}", name.namespace, name.name);
        let domains: Vec<_> = host.domains().iter().map(ToString::to_string).collect();
        let label = format!("{name} {}", domains.join(" "));
        if self.node(&id, GraphNodeKind::VirtualHost, label) {
            self.filters(host.own_filters(), &[]);
            for (conditions, route) in host.routes() {
                let route_id = format!("route:{}/{}/{}", name.namespace, name.name, route.index);
                let mut label = format!("routes[{}] {conditions}", route.index);
                if route.action.local_reply_kind().is_some() {
                    // A local reply has no downstream node in the graph, so the label shows it.
                    label = format!("{label}: {}", route.action);
                }
                self.node(&route_id, GraphNodeKind::Route, label);
                self.filters(&route.filters.own, &route.filters.skip);
                self.edge(&id, &route_id, String::new());
                if let Some(to) = route.action.split() {
                    self.split(&route_id, to);
                }
                for mirror in &route.mirror {
                    let cluster = self.cluster(&mirror.cluster);
                    let label = format!("mirror {} %", mirror.percent);
                    self.side_call(&route_id, &cluster, label);
                }
            }
        }
        id
    }

    fn split(&mut self, from: &str, split: &Split) {
        for (target, weight) in split.shares() {
            let share = match split.targets.len() {
                1 => String::new(),
                _ => format!("{weight}/{}", split.total),
            };
            let label = match &target.subset {
                Some(subset) => format!("{share} {subset}").trim().to_owned(),
                None => share,
            };
            let id = self.cluster(&target.cluster);
            self.edge(from, &id, label);
        }
    }

    fn cluster(&mut self, cluster: &Arc<Cluster>) -> String {
        let id = format!("cluster:{}", cluster.key);
        if self.node(&id, GraphNodeKind::Cluster, cluster.name.to_string()) {
            if let Some(tls) = &cluster.tls {
                self.secrets(&id, tls.certificate.iter(), tls.trusted_ca.iter());
            }
            for endpoint in &*(self.with_discovered)(cluster).endpoints {
                let endpoint_id = format!("endpoint:{}/{}", cluster.key, endpoint.label());
                self.node(&endpoint_id, GraphNodeKind::Endpoint, endpoint.label());
                self.edge(&id, &endpoint_id, String::new());
            }
        }
        id
    }
}

/// The filter's name, and its type unless that is the same.
fn filter_label(filter: &FilterConfig) -> String {
    match (&*filter.id.name, filter.kind.type_name()) {
        (name, type_name) if name == type_name => name.to_owned(),
        (name, type_name) => format!("{name} ({type_name})"),
    }
}
