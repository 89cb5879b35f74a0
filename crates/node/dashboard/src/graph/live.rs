//! Joins the topology with the nodes' traffic and the state of the endpoints.

use std::collections::HashMap;
use std::sync::Arc;

use mesh_report::cause::CauseRow;
use mesh_report::merge::{EndpointAttempts, rates};
use mesh_report::report::{self, Counters, FlowKey, OVERFLOW, SERVICE_PORT};
use mesh_report::view::{EndpointCounts, EndpointRow, EndpointState, Health, Layer, Traffic};

use super::topology::{Link, Structure, Topology, Vertex, short_name};

/// The detail of a vertex that only the reports name.
const UNKNOWN: &str = "not in this node's config";

/// The whole graph, with traffic and health.
#[derive(Debug, Default)]
pub struct LiveGraph {
    pub(super) vertices: Vec<LiveVertex>,
    pub(super) links: Vec<LiveLink>,
    /// The sources of each vertex's links.
    pub(super) parents: Vec<Vec<usize>>,
    /// The targets of each vertex's links.
    pub(super) children: Vec<Vec<usize>>,
}

/// A vertex with its traffic and health.
#[derive(Debug)]
pub struct LiveVertex {
    /// What it is.
    pub vertex: Arc<Vertex>,
    /// Its traffic; for an endpoint, the attempts.
    pub traffic: Traffic,
    /// The worse of what its traffic and its endpoints indicate.
    pub health: Health,
    /// Why it is degraded or failing.
    pub reason: Option<String>,
    /// A cluster's endpoints.
    pub endpoints: Option<EndpointCounts>,
}

#[derive(Debug)]
pub(super) struct LiveLink {
    pub(super) link: Link,
    pub(super) traffic: Traffic,
}

impl LiveGraph {
    /// `endpoints` must be sorted by cluster. Traffic through anything that `topology` lacks, as on
    /// a node that runs another version, adds it to the graph.
    pub fn new(topology: &Topology, traffic: &Counters, endpoints: &[EndpointRow]) -> Self {
        let mut tally = Tally::new(&topology.0);
        // The caller's node has counted each call that arrives at a service port.
        let flows = traffic.flows.iter();
        for flow in flows.filter(|flow| *flow.key.listener != *SERVICE_PORT) {
            tally.count(&flow.key, &flow.traffic);
        }
        let clusters = endpoints.chunk_by(|a, b| a.cluster == b.cluster);
        let clusters: Vec<_> = clusters
            .map(|rows| (tally.resource(Layer::Cluster, &rows[0].cluster), rows))
            .collect();
        let mut graph = tally.finish(traffic.span_ms);
        let mut causes = HashMap::new();
        let attempts = EndpointAttempts::new(traffic);
        for (cluster, rows) in clusters {
            graph.add_endpoints(cluster, rows, &attempts);
            let mut down = rows.iter().filter(|it| it.state >= EndpointState::Ejected);
            causes.extend(
                down.find(|it| !it.causes.is_empty())
                    .map(|it| (cluster, it)),
            );
        }
        graph.judge_clusters(&causes);
        graph.parents = vec![Vec::new(); graph.vertices.len()];
        graph.children = graph.parents.clone();
        for LiveLink { link, .. } in &graph.links {
            graph.parents[link.to].push(link.from);
            graph.children[link.from].push(link.to);
        }
        graph
    }

    /// Every vertex.
    pub fn vertices(&self) -> &[LiveVertex] {
        &self.vertices
    }

    fn add_endpoints(&mut self, cluster: usize, rows: &[EndpointRow], all: &EndpointAttempts<'_>) {
        let mut attempts = Traffic::default();
        for row in rows {
            let traffic = all.at(&row.cluster, &row.address);
            attempts.requests_per_second += traffic.requests_per_second;
            attempts.errors_per_second += traffic.errors_per_second;
            let link = Link::measured(cluster, self.vertices.len());
            self.links.push(LiveLink { link, traffic });
            self.vertices.push(endpoint(row, traffic));
        }
        let cluster = &mut self.vertices[cluster];
        // A cluster that gets only mirrored requests is in no flow.
        if cluster.traffic.is_idle() {
            *cluster = LiveVertex::new(Arc::clone(&cluster.vertex), attempts);
        }
        cluster.endpoints = Some(EndpointCounts::of(rows));
    }

    /// `causes` has, by the index of its cluster, one endpoint that is down for a known cause.
    fn judge_clusters(&mut self, causes: &HashMap<usize, &EndpointRow>) {
        let vertices = self.vertices.iter_mut().enumerate();
        for (index, cluster) in vertices.filter(|(_, it)| it.vertex.layer == Layer::Cluster) {
            let counts = *cluster.endpoints.get_or_insert_default();
            let (down, total) = (counts.unhealthy + counts.ejected, counts.total());
            let count = || match total {
                1 => "its only endpoint is down".to_owned(),
                _ if down == 1 => format!("1 of {total} endpoints is down"),
                _ => format!("{down} of {total} endpoints are down"),
            };
            let reason = || match causes.get(&index) {
                Some(row) => {
                    CauseRow::explain(&format!("{}: {}", count(), row.address), &row.causes)
                }
                None => count(),
            };
            // A service may be scaled to zero, which matters only once it gets requests.
            if total == 0 && !cluster.traffic.is_idle() {
                cluster.worsen(Health::Failing, "it has no endpoints".to_owned());
            } else if total > 0 && counts.unhealthy == total {
                cluster.worsen(Health::Failing, reason());
            } else if down > 0 {
                cluster.worsen(Health::Degraded, reason());
            } else if counts.healthy > 0 {
                cluster.health = cluster.health.max(Health::Healthy);
            }
        }
    }
}

impl LiveVertex {
    fn new(vertex: Arc<Vertex>, traffic: Traffic) -> Self {
        Self {
            vertex,
            traffic,
            health: traffic.health(),
            reason: traffic.problem(),
            endpoints: None,
        }
    }

    fn worsen(&mut self, health: Health, reason: String) {
        self.health = self.health.max(health);
        self.reason = Some(match &self.reason {
            Some(errors) => format!("{reason}; {errors}"),
            None => reason,
        });
    }
}

impl Link {
    fn measured(from: usize, to: usize) -> Self {
        Self {
            from,
            to,
            label: None,
            is_measured: true,
        }
    }
}

fn endpoint(row: &EndpointRow, traffic: Traffic) -> LiveVertex {
    let vertex = Vertex {
        id: format!("endpoint:{}/{}", row.cluster, row.address),
        layer: Layer::Endpoint,
        name: format!("{} {}", short_name(&row.cluster), row.address),
        label: row.address.clone(),
        detail: match row.zone.as_str() {
            "" => String::new(),
            zone => format!("zone {zone}"),
        },
        filters: Vec::new(),
    };
    let mut live = LiveVertex::new(Arc::new(vertex), traffic);
    match (row.state, row.ejections.as_slice()) {
        (EndpointState::Unhealthy, _) => {
            let reason = if !row.causes.is_empty() {
                CauseRow::summary(&row.causes)
            } else if row.probes.is_empty() && row.traffic.errors_per_second > 0.0 {
                "it is unchecked".to_owned()
            } else {
                "it fails its health checks".to_owned()
            };
            live.worsen(Health::Failing, reason);
        }
        (_, [first, others @ ..]) => {
            let nodes = match others.len() {
                0 => first.node.clone(),
                others => format!("{} nodes", others + 1),
            };
            let reason = format!("ejected by {nodes} for {}", first.reason);
            live.worsen(Health::Degraded, CauseRow::explain(&reason, &row.causes));
        }
        _ if !row.causes.is_empty() => {
            live.worsen(Health::Degraded, CauseRow::summary(&row.causes))
        }
        (EndpointState::Healthy, []) => live.health = live.health.max(Health::Healthy),
        (EndpointState::Unknown | EndpointState::Ejected, []) => {}
    }
    live
}

/// Adds up flows by vertex and link.
struct Tally<'a> {
    structure: &'a Structure,
    vertices: Vec<(Arc<Vertex>, report::Traffic)>,
    links: Vec<(Link, report::Traffic)>,
    /// The vertices that the topology lacks, by id.
    added_vertices: HashMap<String, usize>,
    /// The links that the topology lacks, by their ends.
    added_links: HashMap<(usize, usize), usize>,
    /// The TLS passthrough route from a listener to a cluster; `None` if there are several.
    tls_routes: HashMap<(usize, usize), Option<usize>>,
}

impl<'a> Tally<'a> {
    fn new(structure: &'a Structure) -> Self {
        let zero = report::Traffic::default();
        let vertices = structure.vertices.iter();
        let links = structure.links.iter();
        Self {
            structure,
            vertices: vertices.map(|it| (Arc::clone(it), zero)).collect(),
            links: links.map(|it| (it.clone(), zero)).collect(),
            added_vertices: HashMap::new(),
            added_links: HashMap::new(),
            tls_routes: tls_routes(structure),
        }
    }

    fn count(&mut self, key: &FlowKey, traffic: &report::Traffic) {
        let listener = self.resource(Layer::Listener, &key.listener);
        let host = (key.host.as_ref()).map(|host| self.resource(Layer::VirtualHost, host));
        let cluster = (key.cluster.as_ref()).map(|cluster| self.resource(Layer::Cluster, cluster));
        let route = match (host, &key.route, cluster) {
            (Some(host), Some(route), _) => Some(self.route(host, route)),
            // Reports do not name the routes of TLS passthrough.
            (None, _, Some(to)) => self.tls_routes.get(&(listener, to)).copied().flatten(),
            _ => None,
        };
        self.vertices[listener].1.add(traffic);
        let mut from = listener;
        for to in [host, route, cluster].into_iter().flatten() {
            self.vertices[to].1.add(traffic);
            let link = self.link(from, to);
            self.links[link].0.is_measured = true;
            self.links[link].1.add(traffic);
            from = to;
        }
    }

    /// The vertex of the listener, virtual host or cluster called `name` or `namespace/name`.
    fn resource(&mut self, layer: Layer, name: &str) -> usize {
        let kind = match layer {
            Layer::Listener => "listener:",
            Layer::VirtualHost => "virtual_host:",
            Layer::Route | Layer::Cluster | Layer::Endpoint => "cluster:",
        };
        if let Some(label) = built_in_label(name) {
            return self.add([kind, label].concat(), layer, label, label, "");
        }
        let namespace = if name.contains('/') { "" } else { "default/" };
        let id = [kind, namespace, name].concat();
        match self.structure.by_id.get(&id) {
            Some(index) => *index,
            None => self.add(id, layer, short_name(name), short_name(name), UNKNOWN),
        }
    }

    fn route(&mut self, host: usize, name: &str) -> usize {
        let routes = self.structure.routes.get(&host);
        if let Some(index) = routes.and_then(|routes| routes.get(name)) {
            return *index;
        }
        let host = Arc::clone(&self.vertices[host].0);
        let label = match name.parse::<usize>() {
            Ok(index) => format!("routes[{index}]"),
            Err(_) => built_in_label(name).unwrap_or(name).to_owned(),
        };
        // The position may be that of a named route in this node's version.
        let id = format!("{}/~{name}", host.id.replacen("virtual_host", "route", 1));
        self.add(
            id,
            Layer::Route,
            &format!("{} {label}", host.name),
            &label,
            UNKNOWN,
        )
    }

    fn add(&mut self, id: String, layer: Layer, name: &str, label: &str, detail: &str) -> usize {
        *self.added_vertices.entry(id).or_insert_with_key(|id| {
            let vertex = Vertex {
                id: id.clone(),
                layer,
                name: name.to_owned(),
                label: label.to_owned(),
                detail: detail.to_owned(),
                filters: Vec::new(),
            };
            (self.vertices).push((Arc::new(vertex), report::Traffic::default()));
            self.vertices.len() - 1
        })
    }

    fn link(&mut self, from: usize, to: usize) -> usize {
        if let Some(index) = self.structure.by_ends.get(&(from, to)) {
            return *index;
        }
        *self.added_links.entry((from, to)).or_insert_with(|| {
            (self.links).push((Link::measured(from, to), report::Traffic::default()));
            self.links.len() - 1
        })
    }

    fn finish(self, span_ms: u64) -> LiveGraph {
        let vertex = |(vertex, counts)| LiveVertex::new(vertex, rates(&counts, span_ms));
        let link = |(link, counts)| LiveLink {
            link,
            traffic: rates(&counts, span_ms),
        };
        LiveGraph {
            vertices: self.vertices.into_iter().map(vertex).collect(),
            links: self.links.into_iter().map(link).collect(),
            ..LiveGraph::default()
        }
    }
}

/// What to show for a name in the reports that belongs to no resource.
fn built_in_label(name: &str) -> Option<&'static str> {
    match name {
        FlowKey::SERVICE_CALLS => Some("service calls"),
        OVERFLOW => Some("other traffic"),
        _ => None,
    }
}

/// Finds the routes that hang directly off a listener, by that listener and their cluster. A
/// listener that also reaches the cluster by default gets no entry.
fn tls_routes(structure: &Structure) -> HashMap<(usize, usize), Option<usize>> {
    let layers = |link: &Link| [link.from, link.to].map(|end| structure.vertices[end].layer);
    let direct = structure.links.iter();
    let direct = direct.filter(|link| layers(link) == [Layer::Listener, Layer::Route]);
    let listeners: HashMap<usize, usize> = direct.map(|link| (link.to, link.from)).collect();
    let mut routes = HashMap::new();
    for link in &structure.links {
        if let Some(&listener) = listeners.get(&link.from)
            && !structure.by_ends.contains_key(&(listener, link.to))
        {
            let entry = routes.entry((listener, link.to));
            entry.and_modify(|it| *it = None).or_insert(Some(link.from));
        }
    }
    routes
}
