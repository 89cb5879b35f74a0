//! The list-append checker for strict serializability, after Kingsbury and Alvaro's Elle.
//!
//! Each value is appended to a key only once, so a read reveals the order of all appends before it.
//! One transaction precedes another if the other read its append (`wr`) or appended after it
//! (`ww`), if it did not see the other's append (`rw`), or if it completed before the other was
//! invoked (`realtime`). The history is valid exactly if these edges form no cycle, which `cycles`
//! checks.

mod cycles;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::Duration;

use super::{Anomaly, describe};
use crate::history::{Call, Completion};
use cycles::{Edge, Graph};

/// One micro-operation of a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum MicroOp {
    Append {
        key: u32,
        value: u64,
    },
    /// `values` is `None` in the invocation. In the result, a missing list is empty.
    Read {
        key: u32,
        values: Option<Vec<u64>>,
    },
}

type Transaction = Call<Vec<MicroOp>, Vec<MicroOp>>;

/// Checks that some serial order explains the history, and names the anomaly otherwise.
pub(crate) fn check(calls: &[Transaction]) -> Result<(), Anomaly> {
    let analysis = Analysis::new(calls)?;
    analysis.check_lost_appends()?;
    let graph = analysis.graph();
    let Some((name, cycle)) = graph.worst() else {
        return Ok(());
    };
    let evidence = cycle.into_iter().map(|(call, edge)| {
        let cause = match edge {
            Edge::Ww => "appended before the next one did",
            Edge::Wr => "appended what the next one read",
            Edge::Rw => "did not see what the next one appended",
            Edge::Realtime | Edge::Onward => "completed before the next one was invoked",
        };
        format!("{}; it {cause}", describe(&calls[call]))
    });
    let summary =
        format!("{name}: a dependency cycle, in which each transaction precedes the next");
    Err(Anomaly::new(summary, evidence))
}

/// The list that a transaction read, excluding its own appends.
struct View<'a> {
    call: usize,
    key: u32,
    found: &'a [u64],
}

struct Analysis<'a> {
    calls: &'a [Transaction],
    /// The transaction that appended each value to each key.
    writers: HashMap<(u32, u64), usize>,
    views: Vec<View<'a>>,
    /// The longest list read for each key. All other reads are prefixes of it.
    orders: BTreeMap<u32, &'a [u64]>,
    /// Appends that took effect but were never read, by key. They follow the longest list.
    unseen: BTreeMap<u32, Vec<(usize, u64)>>,
}

impl<'a> Analysis<'a> {
    fn new(calls: &'a [Transaction]) -> Result<Self, Anomaly> {
        let writers = writers(calls)?;
        let mut views = Vec::new();
        for (call, transaction) in calls.iter().enumerate() {
            if let Completion::Ok { output, .. } = &transaction.completion {
                let found = external_reads(output).ok_or_else(|| {
                    let summary =
                        "internal: a transaction contradicts its own earlier reads or appends";
                    Anomaly::new(summary, [describe(transaction)])
                })?;
                views.extend(
                    found
                        .into_iter()
                        .map(|(key, found)| View { call, key, found }),
                );
            }
        }
        let mut longest: BTreeMap<u32, &View<'_>> = BTreeMap::new();
        for view in &views {
            check_sources(calls, &writers, view)?;
            let known = longest.entry(view.key).or_insert(view);
            let (short, long) = if view.found.len() > known.found.len() {
                (*known, view)
            } else {
                (view, *known)
            };
            if !long.found.starts_with(short.found) {
                let summary = format!("incompatible orders of the appends to key {}", view.key);
                return Err(Anomaly::new(
                    summary,
                    [short, long].map(|view| describe(&calls[view.call])),
                ));
            }
            *known = long;
        }
        let orders: BTreeMap<_, _> = longest
            .iter()
            .map(|(&key, view)| (key, view.found))
            .collect();
        let unseen = unseen(calls, &writers, &orders);
        Ok(Self {
            calls,
            writers,
            views,
            orders,
            unseen,
        })
    }

    /// Finds acknowledged appends that later reads do not contain.
    fn check_lost_appends(&self) -> Result<(), Anomaly> {
        let mut latest: HashMap<u32, usize> = HashMap::new();
        for view in &self.views {
            let known = latest.entry(view.key).or_insert(view.call);
            if self.calls[*known].invoked < self.calls[view.call].invoked {
                *known = view.call;
            }
        }
        for (key, appends) in &self.unseen {
            for &(call, value) in appends {
                let reader = latest.get(key).map(|&reader| &self.calls[reader]);
                if let (Some(reader), Some(at)) = (reader, ended(&self.calls[call]))
                    && at < reader.invoked
                {
                    let summary = format!("lost append: {value} was never read from key {key}");
                    return Err(Anomaly::new(
                        summary,
                        [describe(&self.calls[call]), describe(reader)],
                    ));
                }
            }
        }
        Ok(())
    }

    fn graph(&self) -> Graph {
        let mut graph = Graph::new(self.calls.len());
        let none = Vec::new();
        for (key, order) in &self.orders {
            let writers: Vec<_> = order
                .iter()
                .map(|&value| self.writers[&(*key, value)])
                .collect();
            for pair in writers.windows(2) {
                graph.link(pair[0], pair[1], Edge::Ww);
            }
            for (unseen, _) in self.unseen.get(key).unwrap_or(&none) {
                if let Some(&last) = writers.last() {
                    graph.link(last, *unseen, Edge::Ww);
                }
            }
        }
        for &View { call, key, found } in &self.views {
            if let Some(&last) = found.last() {
                graph.link(self.writers[&(key, last)], call, Edge::Wr);
            }
            if let Some(&next) = self.orders[&key].get(found.len()) {
                graph.link(call, self.writers[&(key, next)], Edge::Rw);
            } else {
                for (unseen, _) in self.unseen.get(&key).unwrap_or(&none) {
                    graph.link(call, *unseen, Edge::Rw);
                }
            }
        }
        self.link_realtime(&mut graph);
        graph
    }

    /// Adds the realtime edges, as a chain with one node per completion instead of an edge per
    /// pair.
    fn link_realtime(&self, graph: &mut Graph) {
        let mut ends: Vec<_> = (0..self.calls.len())
            .filter_map(|call| Some((ended(&self.calls[call])?, call)))
            .collect();
        ends.sort_unstable();
        let mut begins: Vec<_> = (0..self.calls.len()).collect();
        begins.sort_by_key(|&call| self.calls[call].invoked);
        let mut ends = ends.into_iter().peekable();
        let mut newest = None;
        for call in begins {
            while let Some((_, before)) = ends.next_if(|(at, _)| *at < self.calls[call].invoked) {
                let node = graph.add();
                graph.link(before, node, Edge::Realtime);
                if let Some(newest) = newest.replace(node) {
                    graph.link(newest, node, Edge::Onward);
                }
            }
            if let Some(newest) = newest {
                graph.link(newest, call, Edge::Onward);
            }
        }
    }
}

fn ended(call: &Transaction) -> Option<Duration> {
    match call.completion {
        Completion::Ok { at, .. } => Some(at),
        _ => None,
    }
}

fn writers(calls: &[Transaction]) -> Result<HashMap<(u32, u64), usize>, Anomaly> {
    let mut writers = HashMap::new();
    for (call, transaction) in calls.iter().enumerate() {
        for (key, value) in appends(transaction) {
            if let Some(other) = writers.insert((key, value), call) {
                let summary = format!("the workload appended {value} to key {key} twice");
                return Err(Anomaly::new(
                    summary,
                    [other, call].map(|call| describe(&calls[call])),
                ));
            }
        }
    }
    Ok(writers)
}

fn appends(transaction: &Transaction) -> impl Iterator<Item = (u32, u64)> {
    transaction.input.iter().filter_map(|op| match op {
        MicroOp::Append { key, value } => Some((*key, *value)),
        MicroOp::Read { .. } => None,
    })
}

/// The lists that a completed transaction read, excluding its own appends. `None` if it is
/// internally inconsistent.
fn external_reads(response: &[MicroOp]) -> Option<BTreeMap<u32, &[u64]>> {
    let mut found: BTreeMap<u32, &[u64]> = BTreeMap::new();
    let mut own: HashMap<u32, Vec<u64>> = HashMap::new();
    for op in response {
        match op {
            MicroOp::Append { key, value } => own.entry(*key).or_default().push(*value),
            MicroOp::Read { key, values } => {
                let Some(values) = values else { continue };
                let own = own.entry(*key).or_default();
                let before = values.strip_suffix(own.as_slice())?;
                if *found.entry(*key).or_insert(before) != before {
                    return None;
                }
            }
        }
    }
    Some(found)
}

/// Checks that every value read was appended once, by a transaction that did not fail.
fn check_sources(
    calls: &[Transaction],
    writers: &HashMap<(u32, u64), usize>,
    view: &View<'_>,
) -> Result<(), Anomaly> {
    let mut once = HashSet::new();
    for value in view.found {
        let writer = writers
            .get(&(view.key, *value))
            .map(|&writer| &calls[writer]);
        let problem = match writer {
            None => "never appended: a read contains",
            Some(Call {
                completion: Completion::Fail { .. },
                ..
            }) => "G1a: a refused transaction appended",
            Some(_) if !once.insert(value) => "duplicate: a read repeats",
            Some(_) => continue,
        };
        let summary = format!("{problem} {value} in key {}", view.key);
        let calls = writer.into_iter().chain([&calls[view.call]]);
        return Err(Anomaly::new(summary, calls.map(describe)));
    }
    Ok(())
}

/// Unread appends of transactions that certainly took effect, because they were acknowledged or
/// another of their appends was read.
fn unseen(
    calls: &[Transaction],
    writers: &HashMap<(u32, u64), usize>,
    orders: &BTreeMap<u32, &[u64]>,
) -> BTreeMap<u32, Vec<(usize, u64)>> {
    let seen: HashSet<_> = orders
        .iter()
        .flat_map(|(&key, order)| order.iter().map(move |&value| (key, value)))
        .collect();
    let effective: HashSet<_> = seen.iter().map(|append| writers[append]).collect();
    let mut unseen: BTreeMap<u32, Vec<_>> = BTreeMap::new();
    for (call, transaction) in calls.iter().enumerate() {
        if ended(transaction).is_some() || effective.contains(&call) {
            for (key, value) in appends(transaction).filter(|append| !seen.contains(append)) {
                unseen.entry(key).or_default().push((call, value));
            }
        }
    }
    unseen
}

#[cfg(test)]
mod tests;
