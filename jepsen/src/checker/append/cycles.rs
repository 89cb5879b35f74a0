//! The dependency graph, and the search for a short cycle in it. Anomalies are named as by Adya and
//! Elle.

use std::collections::{HashMap, VecDeque};

/// Why one transaction precedes another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Edge {
    /// Both wrote, in this order.
    Ww,
    /// The second read what the first wrote.
    Wr,
    /// The first read a state that the second overwrote.
    Rw,
    /// The first completed before the second was invoked.
    Realtime,
    /// The continuation of a path that starts with [`Edge::Realtime`].
    Onward,
}

/// From the most to the least severe anomaly: its name, the edge that its cycle must contain, and
/// the other edges allowed.
const ANOMALIES: [(&str, Edge, &[Edge]); 4] = [
    ("G0", Edge::Ww, &[Edge::Ww]),
    ("G1c", Edge::Wr, &[Edge::Ww, Edge::Wr]),
    ("G-single", Edge::Rw, &[Edge::Ww, Edge::Wr]),
    ("G2", Edge::Rw, &[Edge::Ww, Edge::Wr, Edge::Rw]),
];

/// The step budget for finding a shorter cycle, about one second.
const STEPS_MAX: usize = 20_000_000;

/// Transactions, each with its edge to the next; the last one leads back to the first.
pub(super) type Cycle = Vec<(usize, Edge)>;

/// The nodes are the transactions by index, followed by the auxiliary nodes of the realtime chain.
pub(super) struct Graph {
    transactions: usize,
    edges: Vec<Vec<(usize, Edge)>>,
}

impl Graph {
    pub(super) fn new(transactions: usize) -> Self {
        Self {
            transactions,
            edges: vec![Vec::new(); transactions],
        }
    }

    pub(super) fn add(&mut self) -> usize {
        self.edges.push(Vec::new());
        self.edges.len() - 1
    }

    pub(super) fn link(&mut self, from: usize, to: usize, edge: Edge) {
        if from != to {
            self.edges[from].push((to, edge));
        }
    }

    /// The most severe anomaly, with its shortest cycle. Cycles without realtime edges come first.
    pub(super) fn worst(&self) -> Option<(String, Cycle)> {
        for (suffix, timed) in [("", false), ("-realtime", true)] {
            for (name, needed, others) in ANOMALIES {
                let allowed = |edge| match edge {
                    Edge::Realtime | Edge::Onward => timed,
                    _ => others.contains(&edge),
                };
                if let Some(cycle) = self.shortest(needed, &allowed) {
                    return Some((format!("{name}{suffix}"), cycle));
                }
            }
        }
        None
    }

    /// The shortest cycle that consists of one `needed` edge and otherwise `allowed` ones.
    fn shortest(&self, needed: Edge, allowed: &impl Fn(Edge) -> bool) -> Option<Cycle> {
        let component = self.components(|edge| edge == needed || allowed(edge));
        let mut best: Option<(usize, Cycle)> = None;
        let mut steps = 0;
        for (from, edges) in self.edges.iter().enumerate() {
            for &(to, edge) in edges {
                if edge != needed || component[from] != component[to] || steps > STEPS_MAX {
                    continue;
                }
                let limit = best.as_ref().map_or(usize::MAX, |(length, _)| *length);
                let inside = |node: usize, edge| allowed(edge) && component[node] == component[to];
                if let Some((length, path)) =
                    self.shortest_path(to, from, limit, &mut steps, inside)
                {
                    best = Some((length, [vec![(from, needed)], path].concat()));
                }
            }
        }
        let (_, mut cycle) = best?;
        cycle.retain(|(node, _)| *node < self.transactions);
        Some(cycle)
    }

    /// The shortest path between two nodes, if it is shorter than `limit`. `Onward` edges have
    /// length 0.
    fn shortest_path(
        &self,
        from: usize,
        to: usize,
        limit: usize,
        steps: &mut usize,
        allowed: impl Fn(usize, Edge) -> bool,
    ) -> Option<(usize, Cycle)> {
        let mut reached = HashMap::from([(from, (0, None))]);
        let mut queue = VecDeque::from([(from, 0)]);
        while let Some((node, length)) = queue.pop_front() {
            if node == to {
                let mut path = Vec::new();
                let mut node = node;
                while let Some((_, Some((before, edge)))) = reached.get(&node) {
                    path.push((*before, *edge));
                    node = *before;
                }
                path.reverse();
                return Some((length, path));
            }
            for &(next, edge) in &self.edges[node] {
                *steps += 1;
                let further = length + usize::from(edge != Edge::Onward);
                let known = reached
                    .get(&next)
                    .is_some_and(|(known, _)| *known <= further);
                if known || further >= limit || !allowed(next, edge) {
                    continue;
                }
                reached.insert(next, (further, Some((node, edge))));
                if edge == Edge::Onward {
                    queue.push_front((next, further));
                } else {
                    queue.push_back((next, further));
                }
            }
        }
        None
    }

    /// Numbers the strongly connected components by Tarjan's algorithm, without recursion: an edge
    /// is on a cycle exactly if both its ends have the same number.
    fn components(&self, allowed: impl Fn(Edge) -> bool) -> Vec<usize> {
        const NONE: usize = usize::MAX;
        let count = self.edges.len();
        let (mut order, mut low) = (vec![NONE; count], vec![NONE; count]);
        let mut component = vec![NONE; count];
        let mut visited = 0;
        let (mut stack, mut work) = (Vec::new(), Vec::new());
        for root in 0..count {
            if order[root] == NONE {
                work.push((root, 0));
            }
            while let Some((node, next)) = work.last_mut() {
                let (node, position) = (*node, *next);
                *next += 1;
                if position == 0 {
                    (order[node], low[node]) = (visited, visited);
                    visited += 1;
                    stack.push(node);
                }
                if let Some(&(to, edge)) = self.edges[node].get(position) {
                    if !allowed(edge) {
                        continue;
                    }
                    if order[to] == NONE {
                        work.push((to, 0));
                    } else if component[to] == NONE {
                        low[node] = low[node].min(order[to]);
                    }
                    continue;
                }
                work.pop();
                if low[node] == order[node] {
                    while let Some(member) = stack.pop() {
                        component[member] = node;
                        if member == node {
                            break;
                        }
                    }
                }
                if let Some(&(parent, _)) = work.last() {
                    low[parent] = low[parent].min(low[node]);
                }
            }
        }
        component
    }
}
