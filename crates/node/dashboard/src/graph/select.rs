//! Chooses the part of the graph that a query shows.

use std::cmp::Reverse;

use mesh_report::merge::Search;
use mesh_report::view::{Health, Layer, ViewError};

use super::live::{LiveGraph, LiveVertex};

/// The number of layers.
pub(super) const LAYERS: usize = Layer::Endpoint as usize + 1;

/// What to draw. All conditions must hold.
#[derive(Debug, Clone)]
pub struct GraphQuery {
    /// Only the paths through vertices that match.
    pub search: Search,
    /// Only the paths through the vertex with this id.
    pub focus: Option<String>,
    /// Only vertices in a certain state.
    pub show: Show,
    /// The maximum number of vertices in each layer.
    pub limit: usize,
}

/// The state that vertices must be in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Show {
    /// Any.
    All,
    /// They have traffic, or lead to a vertex that has.
    Active,
    /// They are degraded or failing, or lead to a vertex that is.
    Problems,
}

/// The vertices to draw.
pub(super) struct Selection {
    /// Their indexes, in ascending order.
    pub(super) shown: Vec<usize>,
    /// For every vertex of the graph, whether it is the focus or matches the search.
    pub(super) is_match: Vec<bool>,
    /// For each layer, the number of vertices that are over the limit.
    pub(super) omitted: [usize; LAYERS],
}

pub(super) fn select(graph: &LiveGraph, query: &GraphQuery) -> Result<Selection, ViewError> {
    let mark = |test: &dyn Fn(&LiveVertex) -> bool| graph.vertices.iter().map(test).collect();
    let mut is_match = vec![false; graph.vertices.len()];
    let mut eligible: Vec<bool> = match query.show {
        Show::All => mark(&|_| true),
        Show::Active => reach(mark(&|it| !it.traffic.is_idle()), &graph.parents),
        Show::Problems => reach(mark(&|it| it.health >= Health::Degraded), &graph.parents),
    };
    let mut keep_paths_through = |matches: Vec<bool>| {
        let after = reach(matches.clone(), &graph.children);
        let before = reach(matches.clone(), &graph.parents);
        for (index, eligible) in eligible.iter_mut().enumerate() {
            *eligible &= before[index] || after[index];
            is_match[index] |= matches[index];
        }
    };
    if let Some(focus) = &query.focus {
        let matches: Vec<bool> = mark(&|it| it.vertex.id == *focus);
        if !matches.contains(&true) {
            let message = "the graph has no node with this id; remove `focus`";
            return Err(ViewError::NotFound(message.to_owned()));
        }
        keep_paths_through(matches);
    }
    if !query.search.is_empty() {
        let matches = |text| query.search.matches(text);
        let vertices = graph.vertices.iter().map(|it| &it.vertex);
        let found = vertices.map(|it| matches(&it.label) || matches(&it.detail));
        keep_paths_through(found.collect());
    }

    let ranked = ranked(graph, &eligible, &is_match);
    let mut picker = Picker::new(graph, &ranked, query.limit);
    let mut omitted = [0; LAYERS];
    for &index in &ranked {
        picker.offer(index);
    }
    let (mut shown, left): (Vec<_>, Vec<_>) = ranked.iter().partition(|it| picker.is_picked[**it]);
    shown.sort_unstable();
    for index in left {
        omitted[picker.layer(index)] += 1;
    }
    Ok(Selection {
        shown,
        is_match,
        omitted,
    })
}

/// Extends `marked` by everything that can be reached from it through `next`.
fn reach(mut marked: Vec<bool>, next: &[Vec<usize>]) -> Vec<bool> {
    let mut pending: Vec<usize> = (0..marked.len()).filter(|index| marked[*index]).collect();
    while let Some(index) = pending.pop() {
        for &neighbor in &next[index] {
            if !std::mem::replace(&mut marked[neighbor], true) {
                pending.push(neighbor);
            }
        }
    }
    marked
}

/// The eligible vertices, most important first: matches, problems, then by traffic. Rates count by
/// their order of magnitude, so that the choice does not change with every refresh.
fn ranked(graph: &LiveGraph, eligible: &[bool], is_match: &[bool]) -> Vec<usize> {
    let mut ranked: Vec<usize> = (0..eligible.len()).filter(|it| eligible[*it]).collect();
    ranked.sort_by_cached_key(|&index| {
        let live = &graph.vertices[index];
        let magnitude = ((live.traffic.requests_per_second * 100.0) as u64).checked_ilog10();
        Reverse((
            is_match[index],
            live.health.max(Health::Healthy),
            !live.traffic.is_idle(),
            // One large cluster must not leave the others without any endpoint.
            live.vertex.layer != Layer::Endpoint,
            magnitude,
        ))
    });
    ranked
}

/// Fills the layers with whole paths, so that no vertex appears without what leads to it.
struct Picker<'a> {
    graph: &'a LiveGraph,
    /// Each vertex's position in the ranking, if it is eligible.
    rank: Vec<Option<usize>>,
    is_picked: Vec<bool>,
    /// The remaining capacity of each layer.
    capacity: [usize; LAYERS],
}

/// How a path continues from a vertex.
enum Step {
    /// It ends, or joins what is already picked.
    Done,
    /// It continues to this vertex.
    To(usize),
    /// It would continue, but the layers are full.
    Blocked,
}

impl<'a> Picker<'a> {
    fn new(graph: &'a LiveGraph, ranked: &[usize], limit: usize) -> Self {
        let mut rank = vec![None; graph.vertices.len()];
        for (position, &index) in ranked.iter().enumerate() {
            rank[index] = Some(position);
        }
        Self {
            graph,
            is_picked: vec![false; rank.len()],
            rank,
            capacity: [limit; LAYERS],
        }
    }

    /// Picks a vertex if its path from a listener fits, and then as much of a path onwards as fits.
    fn offer(&mut self, index: usize) {
        let graph = self.graph;
        if !self.is_picked[index] {
            if self.capacity[self.layer(index)] == 0 {
                return;
            }
            let (mut path, mut first) = (vec![index], index);
            loop {
                match self.step(&graph.parents[first]) {
                    Step::Done => break,
                    Step::To(parent) => first = parent,
                    Step::Blocked => return,
                }
                path.push(first);
            }
            path.into_iter().for_each(|index| self.pick(index));
        }
        let mut last = index;
        while let Step::To(child) = self.step(&graph.children[last]) {
            self.pick(child);
            last = child;
        }
    }

    fn step(&self, neighbors: &[usize]) -> Step {
        let eligible = neighbors.iter().copied();
        let eligible = eligible.filter(|index| self.rank[*index].is_some());
        if eligible.clone().next().is_none() || eligible.clone().any(|it| self.is_picked[it]) {
            return Step::Done;
        }
        let fitting = eligible.filter(|index| self.capacity[self.layer(*index)] > 0);
        let best = fitting.min_by_key(|index| self.rank[*index]);
        best.map_or(Step::Blocked, Step::To)
    }

    fn pick(&mut self, index: usize) {
        self.is_picked[index] = true;
        self.capacity[self.layer(index)] -= 1;
    }

    fn layer(&self, index: usize) -> usize {
        self.graph.vertices[index].vertex.layer as usize
    }
}
