//! The views that select from a snapshot: `graph`, `top` and `endpoints`.

use std::cmp::Reverse;

use dashboard::graph::{GraphQuery, LiveVertex, Show};
use mesh_report::merge::rates;
use mesh_report::view::{
    EndpointCounts, EndpointRow, EndpointState, Endpoints, Layer, Top, TopRow, Traffic,
    TrafficGraph, ViewError,
};

use crate::views::parameters::{Parameters, truncate};
use crate::views::snapshot::Snapshot;

/// The number of nodes in each layer of the graph, by default and at most.
const LAYER_NODES: usize = 25;
const LAYER_NODES_MAX: usize = 100;
const TOP_ROWS: usize = 50;
const ENDPOINT_ROWS: usize = 500;

pub(super) fn graph(
    snapshot: &Snapshot,
    parameters: &Parameters,
) -> Result<TrafficGraph, ViewError> {
    let states = [
        ("all", Show::All),
        ("active", Show::Active),
        ("problems", Show::Problems),
    ];
    let query = GraphQuery {
        search: parameters.search(),
        focus: parameters.text("focus").map(str::to_owned),
        show: parameters.choice("show", &states)?.unwrap_or(Show::All),
        limit: parameters.limit(LAYER_NODES)?.min(LAYER_NODES_MAX),
    };
    let graph = snapshot.graph_of(parameters.text("node"));
    graph.draw(&query, snapshot.origin.clone())
}

pub(super) fn top(snapshot: &Snapshot, parameters: &Parameters) -> Result<Top, ViewError> {
    let kinds = [
        ("node", None),
        ("listener", Some(Layer::Listener)),
        ("host", Some(Layer::VirtualHost)),
        ("route", Some(Layer::Route)),
        ("cluster", Some(Layer::Cluster)),
        ("endpoint", Some(Layer::Endpoint)),
    ];
    type Figure = fn(&Traffic) -> f64;
    let requests: Figure = |it| it.requests_per_second;
    let figures: [(&str, Figure); 3] = [
        ("requests", requests),
        ("errors", |it| it.errors_per_second),
        ("latency", |it| it.p99_ms.unwrap_or(0.0)),
    ];
    let figure = parameters.choice("sort", &figures)?.unwrap_or(requests);
    let layer = parameters.choice("by", &kinds)?;
    let (node, search) = (parameters.text("node"), parameters.search());
    let mut rows: Vec<TopRow> = match layer.unwrap_or(Some(Layer::Route)) {
        None => node_rows(snapshot, node),
        Some(layer) => (snapshot.graph_of(node).vertices().iter())
            .filter(|it| it.vertex.layer == layer && !it.traffic.is_idle())
            .map(vertex_row)
            .collect(),
    };
    // A route's conditions are config, so the guards set this for a monitor.
    if parameters.choice("details", &[("true", true), ("false", false)])? == Some(false) {
        rows.iter_mut().for_each(|row| row.detail.clear());
    }
    rows.retain(|row| search.matches(&row.name) || search.matches(&row.detail));
    rows.sort_by(|a, b| {
        let descending = |figure: Figure| figure(&b.traffic).total_cmp(&figure(&a.traffic));
        (descending(figure).then(descending(requests))).then_with(|| a.name.cmp(&b.name))
    });
    let omitted = truncate(&mut rows, parameters.limit(TOP_ROWS)?);
    Ok(Top {
        origin: snapshot.origin.clone(),
        by: parameters.text("by").unwrap_or("route").to_owned(),
        total: match node {
            Some(node) => snapshot.traffic_of(node).unwrap_or_default(),
            None => snapshot.total,
        },
        rows,
        omitted,
    })
}

fn node_rows(snapshot: &Snapshot, only: Option<&str>) -> Vec<TopRow> {
    let rows = snapshot.nodes.iter().map(|(node, counters)| {
        let traffic = rates(&counters.total, counters.span_ms);
        TopRow {
            name: node.to_string(),
            health: traffic.health(),
            traffic,
            ..TopRow::default()
        }
    });
    let rows = rows.filter(|row| only.is_none_or(|only| only == row.name));
    rows.collect()
}

fn vertex_row(live: &LiveVertex) -> TopRow {
    let vertex = &live.vertex;
    TopRow {
        name: vertex.name.clone(),
        detail: match vertex.layer {
            Layer::Route => vertex.label.clone(),
            _ => String::new(),
        },
        graph_node: Some(vertex.id.clone()),
        health: live.traffic.health(),
        traffic: live.traffic,
    }
}

/// Whether `cluster` is `wanted`, or a named port of that Service.
fn is_named(cluster: &str, wanted: &str) -> bool {
    let rest = cluster.strip_prefix(wanted);
    rest.is_some_and(|it| it.is_empty() || (it.starts_with(':') && wanted.contains("/service:")))
}

pub(super) fn endpoints(
    snapshot: &Snapshot,
    parameters: &Parameters,
) -> Result<Endpoints, ViewError> {
    use EndpointState::{Ejected, Healthy, Unhealthy, Unknown};
    let states: [(&str, &[EndpointState]); 5] = [
        ("healthy", &[Healthy]),
        ("unhealthy", &[Unhealthy]),
        ("ejected", &[Ejected]),
        ("unknown", &[Unknown]),
        ("problems", &[Unhealthy, Ejected]),
    ];
    let states = parameters.choice("state", &states)?;
    let exists = |cluster: &str| {
        let (id, vertices) = (format!("cluster:{cluster}"), snapshot.graph.vertices());
        vertices.iter().any(|it| is_named(&it.vertex.id, &id))
            || (snapshot.endpoints.iter()).any(|row| is_named(&row.cluster, cluster))
    };
    let cluster = parameters.cluster(|namespace, name| !exists(&format!("{namespace}/{name}")));
    if cluster.as_deref().is_some_and(|it| !exists(it)) {
        let message = "no running node has this cluster; see `skein config list`";
        return Err(ViewError::NotFound(message.to_owned()));
    }
    let search = parameters.search();
    let mut rows: Vec<&EndpointRow> = (snapshot.endpoints.iter())
        .filter(|row| cluster.as_ref().is_none_or(|it| is_named(&row.cluster, it)))
        .filter(|row| search.matches(&row.cluster) || search.matches(&row.address))
        .collect();
    let counts = EndpointCounts::of(rows.iter().copied());
    rows.retain(|row| states.is_none_or(|states| states.contains(&row.state)));
    rows.sort_by_key(|row| Reverse(row.state.max(Healthy)));
    let omitted = truncate(&mut rows, parameters.limit(ENDPOINT_ROWS)?);
    Ok(Endpoints {
        origin: snapshot.origin.clone(),
        counts,
        endpoints: rows.into_iter().cloned().collect(),
        omitted,
    })
}
