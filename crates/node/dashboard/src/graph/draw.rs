//! Builds the `graph` view from a selection and its layout.

use mesh_report::view::{
    GraphEdge, GraphLayer, GraphNode, Health, Layer, Origin, TrafficGraph, ViewError,
};

use super::layout::{BOX_HEIGHT, BOX_WIDTH, layout, left_edge};
use super::live::{LiveGraph, LiveLink, LiveVertex};
use super::select::{GraphQuery, select};

impl LiveGraph {
    /// Selects and lays out what `query` asks for.
    ///
    /// # Errors
    /// The graph has no vertex with the id of the focus.
    pub fn draw(&self, query: &GraphQuery, origin: Origin) -> Result<TrafficGraph, ViewError> {
        let selection = select(self, query)?;
        let shown = &selection.shown;
        let layer = |index: &usize| self.vertices[*index].vertex.layer;
        let mut kinds: Vec<Layer> = shown.iter().map(layer).collect();
        kinds.sort_unstable();
        kinds.dedup();
        let column = |index: &usize| kinds.partition_point(|kind| *kind < layer(index));
        let columns: Vec<usize> = shown.iter().map(column).collect();
        let (links, ends): (Vec<&LiveLink>, Vec<[usize; 2]>) = (self.links.iter())
            .filter_map(|live| {
                let position = |index| shown.binary_search(&index).ok();
                Some((live, [position(live.link.from)?, position(live.link.to)?]))
            })
            .unzip();
        let layout = layout(&columns, &ends);

        let layers = kinds.iter().enumerate().map(|(column, &kind)| GraphLayer {
            kind,
            x: left_edge(column),
            shown: columns.iter().filter(|it| **it == column).count(),
            omitted: selection.omitted[kind as usize],
        });
        let nodes = shown.iter().zip(layout.boxes);
        let mut nodes: Vec<GraphNode> = nodes
            .map(|(&index, corner)| node(&self.vertices[index], corner, selection.is_match[index]))
            .collect();
        nodes.sort_by_key(|node| (node.x, node.y));
        let edges = links.into_iter().zip(layout.edges);
        let edges = edges.map(|(link, points)| self.edge(link, points));
        Ok(TrafficGraph {
            origin,
            width: layout.width,
            height: layout.height,
            layers: layers.collect(),
            nodes,
            edges: edges.collect(),
        })
    }

    fn edge(&self, LiveLink { link, traffic }: &LiveLink, points: Vec<[u32; 2]>) -> GraphEdge {
        let traffic = link.is_measured.then_some(*traffic);
        GraphEdge {
            from: self.vertices[link.from].vertex.id.clone(),
            to: self.vertices[link.to].vertex.id.clone(),
            label: link.label.as_deref().unwrap_or_default().to_owned(),
            health: traffic.map_or(Health::Idle, |traffic| traffic.health()),
            traffic,
            points,
        }
    }
}

fn node(live: &LiveVertex, [x, y]: [u32; 2], is_match: bool) -> GraphNode {
    let vertex = &live.vertex;
    let counts = live.endpoints.filter(|_| vertex.detail.is_empty());
    GraphNode {
        id: vertex.id.clone(),
        kind: vertex.layer,
        label: vertex.label.clone(),
        detail: match counts.map(|it| (it.total(), it.unhealthy + it.ejected)) {
            None => vertex.detail.clone(),
            Some((1, 0)) => "1 endpoint".to_owned(),
            Some((total, 0)) => format!("{total} endpoints"),
            Some((total, down)) => format!("{} of {total} up", total - down),
        },
        resource: vertex.resource(),
        filters: vertex.filters.clone(),
        x,
        y,
        width: BOX_WIDTH,
        height: BOX_HEIGHT,
        health: live.health,
        reason: live.reason.clone(),
        traffic: live.traffic,
        endpoints: live.endpoints,
        is_match,
    }
}
