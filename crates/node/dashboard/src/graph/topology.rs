//! The listeners, virtual hosts, routes and clusters of the whole mesh, and the links between them.

use std::collections::HashMap;
use std::sync::Arc;

use mesh_report::view::Layer;
use proxy_config::compiled::CompiledConfig;
use proxy_config::{Kind, implicit_endpoint};
use proxy_inspect::graph::{GraphEdge, GraphNode, GraphNodeKind};

/// The union of the configs that the nodes run. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Topology(pub(super) Arc<Structure>);

#[derive(Debug, Default)]
pub(super) struct Structure {
    pub(super) vertices: Vec<Arc<Vertex>>,
    pub(super) links: Vec<Link>,
    /// The index of each vertex, by its id.
    pub(super) by_id: HashMap<String, usize>,
    /// The index of each link, by its ends.
    pub(super) by_ends: HashMap<(usize, usize), usize>,
    /// The index of each virtual host's routes, by the name or else the position of the route.
    pub(super) routes: HashMap<usize, HashMap<String, usize>>,
}

/// A listener, virtual host, route, cluster or endpoint.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Vertex {
    /// As in `skein graph`, such as `cluster:default/web`.
    pub id: String,
    /// Its kind.
    pub layer: Layer,
    /// Its name outside the graph, where a route or an endpoint needs that of its parent too.
    pub name: String,
    /// The first line of its box.
    pub label: String,
    /// The second line of its box.
    pub detail: String,
    /// The filters that it defines.
    pub filters: Vec<String>,
}

/// An edge between two vertices, which are given by their index.
#[derive(Debug, Clone)]
pub(super) struct Link {
    pub(super) from: usize,
    pub(super) to: usize,
    pub(super) label: Option<Arc<str>>,
    /// Mirrored requests and the calls of filters are not counted by edge.
    pub(super) is_measured: bool,
}

impl Topology {
    /// Merges `configs`. Where they describe one object differently, the first counts.
    pub fn new<'a>(configs: impl IntoIterator<Item = &'a CompiledConfig>) -> Self {
        let mut structure = Structure::default();
        for config in configs {
            let graph = proxy_inspect::graph::graph(config);
            let known = structure.vertices.len();
            for node in graph.nodes {
                structure.add_vertex(node);
            }
            structure.name_routes(config, known);
            let known = structure.links.len();
            for edge in graph.edges {
                structure.add_link(edge, known);
            }
        }
        Self(Arc::new(structure))
    }

    /// The number of vertices in a layer.
    pub fn count(&self, layer: Layer) -> usize {
        let vertices = self.0.vertices.iter();
        vertices.filter(|vertex| vertex.layer == layer).count()
    }
}

impl Structure {
    fn add_vertex(&mut self, node: GraphNode) {
        let layer = match node.kind {
            GraphNodeKind::Listener => Layer::Listener,
            GraphNodeKind::VirtualHost => Layer::VirtualHost,
            GraphNodeKind::Route => Layer::Route,
            GraphNodeKind::Cluster => Layer::Cluster,
            // Endpoints change without the config, so they come from the reports.
            GraphNodeKind::Endpoint | GraphNodeKind::Secret => return,
        };
        if self.by_id.contains_key(&node.id) {
            return;
        }
        // The label starts with the name, or with a route's `routes[N]`.
        let (first, rest) = node.label.split_once(' ').unwrap_or((&node.label, ""));
        let (name, label, detail) = match layer {
            Layer::Route => {
                let owner = resource_name(&node.id).unwrap_or_default();
                (format!("{} {first}", short_name(owner)), rest, first)
            }
            _ => (first.to_owned(), first, rest),
        };
        self.by_id.insert(node.id.clone(), self.vertices.len());
        self.vertices.push(Arc::new(Vertex {
            layer,
            name,
            label: label.to_owned(),
            detail: detail.to_owned(),
            id: node.id,
            filters: node.filters,
        }));
    }

    /// Indexes the routes from vertex `known` on as reports name them.
    fn name_routes(&mut self, config: &CompiledConfig, known: usize) {
        for (name, host) in &config.virtual_hosts {
            let key = format!("{}/{}", name.namespace, name.name);
            let Some(&host_index) = self.by_id.get(&format!("virtual_host:{key}")) else {
                continue;
            };
            for (_, route) in host.routes() {
                let index = self.by_id.get(&format!("route:{key}/{}", route.index));
                let Some(&index) = index.filter(|index| **index >= known) else {
                    continue;
                };
                let reported = match &route.name {
                    Some(route_name) => {
                        let vertex = Arc::make_mut(&mut self.vertices[index]);
                        vertex.name = format!("{name} {route_name}");
                        vertex.detail = route_name.to_string();
                        route_name.to_string()
                    }
                    None => route.index.to_string(),
                };
                let routes = self.routes.entry(host_index).or_default();
                routes.insert(reported, index);
            }
        }
    }

    /// Parallel edges, such as those to two subsets of a cluster, become one link. The links before
    /// `known` are from other configs, which repeat the same edges.
    fn add_link(&mut self, edge: GraphEdge, known: usize) {
        let (Some(&from), Some(&to)) = (self.by_id.get(&edge.from), self.by_id.get(&edge.to))
        else {
            return;
        };
        let is_measured = !edge.is_side_call;
        let index = *self.by_ends.entry((from, to)).or_insert(self.links.len());
        if index == self.links.len() {
            self.links.push(Link {
                from,
                to,
                label: None,
                is_measured,
            });
        }
        let link = &mut self.links[index];
        link.is_measured |= is_measured;
        if index >= known && !edge.label.is_empty() {
            link.label = Some(match &link.label {
                Some(label) => format!("{label}, {}", edge.label).into(),
                None => edge.label.into(),
            });
        }
    }
}

impl Vertex {
    /// The resource that defines it, as `Kind/namespace/name`.
    pub fn resource(&self) -> Option<String> {
        // Built-in vertices have no namespace.
        let name = resource_name(&self.id).filter(|name| name.contains('/'))?;
        // A Service's cluster and default routes are named `service:NAME[:PORT]`.
        if let Some((namespace, service)) = name.split_once("/service:") {
            let service = service.split(':').next()?;
            return Some(format!("{}/{namespace}/{service}", Kind::Service));
        }
        // An implicit cluster is not stored.
        if implicit_endpoint(name.split_once('/')?.1).is_some() {
            return None;
        }
        let kind = match self.id.split_once(':')?.0 {
            "listener" | "tls_route" => Kind::Listener,
            "virtual_host" | "route" => Kind::VirtualHost,
            _ => Kind::Cluster,
        };
        Some(format!("{kind}/{name}"))
    }
}

/// The `namespace/name` in an id.
fn resource_name(id: &str) -> Option<&str> {
    let path = id.split_once(':')?.1;
    let end = path.match_indices('/').nth(1);
    Some(end.map_or(path, |(end, _)| &path[..end]))
}

/// `namespace/name` without the default namespace.
pub(super) fn short_name(name: &str) -> &str {
    name.strip_prefix("default/").unwrap_or(name)
}
