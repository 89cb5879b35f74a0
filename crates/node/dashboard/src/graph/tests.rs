//! The graph, from a config and reports to the view.

use mesh_report::merge::Search;
use mesh_report::report::{self, Counters, EndpointTraffic, Flow, FlowKey};
use mesh_report::view::{
    EndpointRow, EndpointState, GraphEdge, GraphNode, Health, Layer, Origin, TrafficGraph,
    ViewError,
};
use model::ConfigRevision;
use proxy_config::compiled::TargetNode;
use proxy_config::{compile, parse_documents};

use super::*;

const SHOP: &str = "
{kind: Listener, name: http, bind: ':80', protocol: http}
---
{kind: Listener, name: sql, bind: ':5432', protocol: tcp, to: db}
---
{kind: Listener, name: dns, bind: ':53', protocol: udp, to: db, nodes: [n2]}
---
kind: Listener
name: tls
bind: ':443'
protocol: tls_passthrough
routes: [{match: {server_names: [a.example]}, to: web}]
---
kind: VirtualHost
name: shop
domains: [shop.example]
routes:
  - {name: items, match: {path_prefix: /api}, to: api, mirror: [{to: web}]}
  - {to: [{cluster: web, weight: 9}, {cluster: api}]}
---
{kind: Cluster, name: api, endpoints: [10.0.0.1:80, 10.0.0.2:80]}
---
{kind: Cluster, name: web, endpoints: [10.0.0.3:80]}
---
{kind: Cluster, name: db, endpoints: [10.0.0.4:80]}
";

/// What the nodes n1 and n2 run.
fn topology(text: &str) -> Topology {
    let resources = parse_documents("in.yaml", text).unwrap();
    let set = resources.into_iter().collect();
    let compiled = ["n1", "n2"].map(|name| {
        let target = TargetNode {
            node: name.parse().unwrap(),
            labels: Default::default(),
            proxy_ip: [127, 0, 0, 1].into(),
        };
        let compiled = compile(&set, &target, None, ConfigRevision(1));
        assert_eq!(compiled.rejected, []);
        compiled
    });
    Topology::new(compiled.iter().map(|it| &*it.config))
}

/// One second of flows, each as `listener host route cluster requests errors`, with `-` for none.
fn traffic(flows: &[&str]) -> Counters {
    let flow = |text: &&str| {
        let words: Vec<&str> = text.split(' ').collect();
        let name = |index: usize| Some(words[index]).filter(|word| *word != "-");
        Flow {
            key: FlowKey {
                listener: words[0].into(),
                host: name(1).map(Into::into),
                route: name(2).map(Into::into),
                cluster: name(3).map(|name| format!("default/{name}").into()),
            },
            series: 0,
            traffic: report::Traffic {
                requests: words[4].parse().unwrap(),
                errors: words[5].parse().unwrap(),
                ..report::Traffic::default()
            },
        }
    };
    Counters {
        span_ms: 1000,
        flows: flows.iter().map(flow).collect(),
        ..Counters::default()
    }
}

fn endpoint(cluster: &str, address: &str, state: EndpointState) -> EndpointRow {
    EndpointRow {
        cluster: format!("default/{cluster}"),
        address: address.to_owned(),
        state,
        ..EndpointRow::default()
    }
}

fn shop(traffic: &Counters) -> LiveGraph {
    let endpoints = [
        endpoint("api", "10.0.0.1:80", EndpointState::Healthy),
        endpoint("api", "10.0.0.2:80", EndpointState::Unhealthy),
        endpoint("db", "10.0.0.4:80", EndpointState::Unknown),
        endpoint("web", "10.0.0.3:80", EndpointState::Healthy),
    ];
    LiveGraph::new(&topology(SHOP), traffic, &endpoints)
}

fn draw(graph: &LiveGraph, adjust: impl FnOnce(&mut GraphQuery)) -> TrafficGraph {
    let mut query = everything();
    adjust(&mut query);
    graph.draw(&query, Origin::default()).unwrap()
}

fn everything() -> GraphQuery {
    GraphQuery {
        search: Search::default(),
        focus: None,
        show: Show::All,
        limit: 30,
    }
}

/// An id without its namespace.
fn short(id: &str) -> String {
    id.replace("default/", "")
}

fn ids(view: &TrafficGraph) -> Vec<String> {
    let mut ids: Vec<_> = view.nodes.iter().map(|node| short(&node.id)).collect();
    ids.sort();
    ids
}

fn node<'a>(view: &'a TrafficGraph, id: &str) -> &'a GraphNode {
    let found = view.nodes.iter().find(|node| short(&node.id) == id);
    found.unwrap_or_else(|| panic!("{id} is not among {:?}", ids(view)))
}

fn edge<'a>(view: &'a TrafficGraph, from: &str, to: &str) -> &'a GraphEdge {
    let mut edges = view.edges.iter();
    let found = edges.find(|edge| short(&edge.from) == from && short(&edge.to) == to);
    found.unwrap_or_else(|| panic!("no edge from {from} to {to}"))
}

fn rate(edge: &GraphEdge) -> Option<f64> {
    edge.traffic.map(|traffic| traffic.requests_per_second)
}

#[test]
fn traffic_follows_its_path_for_every_protocol() {
    let traffic = traffic(&[
        "http shop items api 40 0",
        "http shop 1 web 9 0",
        "http shop 1 api 1 1",
        "http - - - 3 0",
        "sql - - db 2 0",
        "dns - - db 5 0",
        "tls - - web 7 0",
    ]);
    let view = draw(&shop(&traffic), |_| {});
    let requests = |id| node(&view, id).traffic.requests_per_second;
    assert_eq!(requests("listener:http"), 53.0);
    assert_eq!(requests("cluster:api"), 41.0);
    for (from, to, expected) in [
        ("listener:http", "virtual_host:shop", Some(50.0)),
        ("route:shop/0", "cluster:api", Some(40.0)),
        ("route:shop/0", "cluster:web", None),
        ("listener:sql", "cluster:db", Some(2.0)),
        ("listener:dns", "cluster:db", Some(5.0)),
        ("tls_route:tls/0", "cluster:web", Some(7.0)),
    ] {
        assert_eq!(rate(edge(&view, from, to)), expected, "{from} to {to}");
    }
    let split = edge(&view, "route:shop/1", "cluster:api");
    assert_eq!((&*split.label, split.health), ("1/10", Health::Failing));
    let route = node(&view, "route:shop/0");
    assert!(route.label.contains("/api") && route.detail == "items");
    assert_eq!(route.resource.as_deref(), Some("VirtualHost/default/shop"));
}

#[test]
fn a_cluster_is_as_healthy_as_its_endpoints() {
    let view = draw(&shop(&traffic(&[])), |_| {});
    let api = node(&view, "cluster:api");
    assert_eq!((api.health, &*api.detail), (Health::Degraded, "1 of 2 up"));
    assert_eq!(api.reason.as_deref(), Some("1 of 2 endpoints is down"));
    assert_eq!(node(&view, "cluster:web").health, Health::Healthy);
    assert_eq!(node(&view, "cluster:db").health, Health::Idle);
    let down = node(&view, "endpoint:api/10.0.0.2:80");
    assert_eq!(down.health, Health::Failing);
}

#[test]
fn a_mirror_has_the_traffic_of_its_endpoints() {
    let mut traffic = traffic(&["http shop items api 4 0"]);
    traffic.endpoints.push(EndpointTraffic {
        cluster: "default/web".into(),
        address: "10.0.0.3:80".into(),
        requests: 4,
        errors: 4,
    });
    let view = draw(&shop(&traffic), |_| {});
    assert_eq!(node(&view, "cluster:web").health, Health::Failing);
    let attempts = edge(&view, "cluster:web", "endpoint:web/10.0.0.3:80");
    assert_eq!(rate(attempts), Some(4.0));
}

#[test]
fn the_traffic_of_a_node_on_another_version_is_drawn() {
    let view = draw(&shop(&traffic(&["http shop 2 dead 5 5"])), |_| {});
    let new = edge(&view, "route:shop/~2", "cluster:dead");
    assert_eq!((rate(new), new.health), (Some(5.0), Health::Failing));
    assert_eq!(node(&view, "route:shop/~2").label, "routes[2]");
}

#[test]
fn a_query_keeps_whole_paths() {
    let graph = shop(&traffic(&["sql - - db 2 0"]));
    let focused = draw(&graph, |it| it.focus = Some("listener:default/sql".into()));
    let expected = ["cluster:db", "endpoint:db/10.0.0.4:80", "listener:sql"];
    assert_eq!(ids(&focused), expected);
    assert_eq!(focused.layers.len(), 3, "empty layers take no column");
    let active = draw(&graph, |it| it.show = Show::Active);
    assert_eq!(ids(&active), ["cluster:db", "listener:dns", "listener:sql"]);

    let problems = draw(&graph, |it| it.show = Show::Problems);
    let found = draw(&graph, |it| it.search = Search::new("10.0.0.2"));
    assert_eq!(ids(&problems), ids(&found));
    assert_eq!(found.nodes.len(), 6);
    assert_eq!(found.nodes.iter().filter(|it| it.is_match).count(), 1);
    assert_eq!(draw(&graph, |it| it.search = Search::new("?")).nodes, []);

    let unknown = GraphQuery {
        focus: Some("cluster:default/none".into()),
        ..everything()
    };
    let result = graph.draw(&unknown, Origin::default());
    assert!(matches!(result, Err(ViewError::NotFound(_))));
}

#[test]
fn an_endpoint_with_traffic_is_preferred_to_idle_paths() {
    let mut traffic = traffic(&["http shop items api 4 0"]);
    traffic.endpoints.push(EndpointTraffic {
        cluster: "default/api".into(),
        address: "10.0.0.1:80".into(),
        requests: 4,
        errors: 0,
    });
    let view = draw(&shop(&traffic), |it| it.limit = 2);
    let endpoints = view.nodes.iter().filter(|it| it.kind == Layer::Endpoint);
    let labels: Vec<_> = endpoints.map(|it| &it.label).collect();
    assert_eq!(labels, ["10.0.0.1:80", "10.0.0.2:80"]);
}

#[test]
fn changing_traffic_moves_nothing() {
    let positions = |flow| {
        let view = draw(&shop(&traffic(&[flow])), |_| {});
        let nodes = view.nodes.into_iter();
        nodes.map(|it| (it.id, it.x, it.y)).collect::<Vec<_>>()
    };
    assert_eq!(
        positions("sql - - db 900 900"),
        positions("http shop 1 web 1 0")
    );
}

#[test]
fn a_large_graph_shows_its_failing_and_busy_paths_first() {
    let mut text = "{kind: Listener, name: http, bind: ':80', protocol: http}".to_owned();
    let mut endpoints = Vec::new();
    for name in (0..200).map(|index| format!("s{index:03}")) {
        text += &format!(
            "\n---\n{{kind: Cluster, name: {name}, endpoints: [10.0.0.1:80]}}\n---\n\
             {{kind: VirtualHost, name: {name}, domains: [{name}.example], \
             routes: [{{to: {name}}}]}}"
        );
        endpoints.push(endpoint(&name, "10.0.0.1:80", EndpointState::Healthy));
    }
    let flows = ["http s150 0 s150 1 1", "http s160 0 s160 500 0"];
    let graph = LiveGraph::new(&topology(&text), &traffic(&flows), &endpoints);
    let view = draw(&graph, |it| it.limit = 3);
    let clusters = view.nodes.iter().filter(|it| it.kind == Layer::Cluster);
    assert!(clusters.map(|it| &it.label).eq(["s000", "s150", "s160"]));
    assert_eq!(view.edges.len(), 12, "three whole paths");
    let counts = view.layers.iter().map(|it| [it.shown, it.omitted]);
    assert!(counts.eq([[1, 0], [3, 197], [3, 197], [3, 197], [3, 197]]));
    let found = draw(&graph, |it| it.search = Search::new("S199"));
    assert_eq!(found.nodes.len(), 5);
}

#[test]
fn a_healthy_service_raises_no_alarm_and_shows_no_internal_name() {
    let calls = traffic(&[
        "_service-calls service:cart 0 service:cart 10 0",
        "_service-port _service-port cart local:cart 10 0",
    ]);
    let instances = [endpoint(
        "service:cart",
        "10.0.0.1:7948",
        EndpointState::Healthy,
    )];
    let graph = LiveGraph::new(&topology("{kind: Service, name: cart}"), &calls, &instances);
    let view = draw(&graph, |_| {});
    assert!(view.nodes.iter().all(|it| it.health == Health::Healthy));
    let shown = format!("{view:?}");
    for internal in ["_service", "local:", "not in this node"] {
        assert!(!shown.contains(internal), "{shown}");
    }
    let callers = node(&view, "listener:service calls");
    assert_eq!(callers.traffic.requests_per_second, 10.0);
    assert_eq!(callers.resource, None);
}
