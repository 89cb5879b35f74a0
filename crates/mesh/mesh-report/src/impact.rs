//! Merges the nodes' replays of a proposed change into its impact on the mesh.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use model::NodeName;
use serde::{Deserialize, Serialize};

pub use crate::report::{
    AccessRow, Assessment, AssessmentResult, Impact, InstanceImpact, MergedRow, NotJudged,
    NotJudgedField,
};
use crate::report::{Demand, Effect, ImpactRow, NodeImpact, SAMPLE_WINDOW};
use crate::view::Origin;

/// The rows of an impact. Further ones are only counted.
pub const ROWS_MAX: usize = 50;
/// A node's texts are truncated to this many characters.
const TEXT_CHARS_MAX: usize = 300;
/// The fewest requests and connections that are evidence of an outage.
const OUTAGE_COUNT_MIN: u64 = 100;
/// The smallest part of the successes that an outage takes. A health check often survives one.
const OUTAGE_SHARE_MIN: f64 = 0.9;

/// The view of recent dry runs and changes. It has clients' hosts and paths, so it is not part of
/// the view of roll-outs, which monitors may read.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Impacts {
    /// Where the view comes from.
    pub origin: Origin,
    /// The changes that the servers remember, newest first.
    pub changes: Vec<Assessment>,
}

/// The result of each node.
#[derive(Debug, Clone, Default)]
pub struct Replays {
    judged: BTreeMap<NodeName, NodeImpact>,
    /// The names of nodes, by reason.
    not_judged: BTreeMap<String, Vec<String>>,
    /// By Service and action.
    instances: BTreeMap<(String, String), InstanceImpact>,
    /// The requests of all nodes, by their bucket in a mesh-wide rate limit.
    demands: BTreeMap<u64, Demand>,
}

impl Replays {
    /// Adds a node's replay, or the reason why there is none.
    pub fn add(&mut self, node: NodeName, replay: Result<NodeImpact, String>) {
        for row in replay.iter().flat_map(|it| &it.instances) {
            let (service, action) = (truncated(&row.service), truncated(&row.action));
            let sum = self.instances.entry((service.clone(), action.clone()));
            let sum = sum.or_insert_with(|| InstanceImpact {
                service,
                namespace: truncated(&row.namespace),
                action,
                ..InstanceImpact::default()
            });
            sum.count = sum.count.saturating_add(row.count);
            sum.nodes.push(node.to_string());
            sum.nodes.dedup();
        }
        let reason = match replay {
            Ok(it) if !it.is_sampling => "keeps no traffic sample".to_owned(),
            Ok(it) if it.total == 0 && it.rows.is_empty() => "has no recent clients".to_owned(),
            Ok(it) => return self.add_judged(node, it),
            Err(reason) => truncated(&reason),
        };
        let nodes = self.not_judged.entry(reason).or_default();
        nodes.push(node.to_string());
    }

    fn add_judged(&mut self, node: NodeName, impact: NodeImpact) {
        for bucket in &impact.buckets {
            let sum = self.demands.entry(bucket.id);
            sum.and_modify(|it| it.include(bucket.demand.arrivals))
                .or_insert(bucket.demand);
        }
        self.judged.insert(node, impact);
        for node in self.judged.values_mut() {
            let exceeded = node
                .buckets
                .extract_if(.., |it| self.demands[&it.id].is_exceeded());
            let rows = Vec::from_iter(exceeded.flat_map(|it| it.rows));
            if !rows.is_empty() {
                node.add_limited(rows);
            }
        }
    }

    /// Every node's rows of redirects and 4xx responses that are no failures.
    pub fn intended(&self) -> impl Iterator<Item = &ImpactRow> {
        let all = self.judged.values().flat_map(|node| &node.rows);
        all.filter(|row| row.is_intended())
    }

    /// Every node's rows of traffic that would fail.
    pub fn failing(&self) -> impl Iterator<Item = &ImpactRow> {
        let rows = self.judged.values().flat_map(|node| &node.rows);
        rows.filter(|row| row.effect == Effect::Fails)
    }

    /// Whether a node had to cut off its rows within a list of failures that all `count`.
    pub fn omits_failures(&self, count: impl Fn(&ImpactRow) -> bool) -> bool {
        let fails = |row: &ImpactRow| row.effect == Effect::Fails && count(row);
        let mut nodes = self.judged.values();
        nodes.any(|node| node.omitted_rows > 0 && node.rows.iter().all(fails))
    }

    /// Whether the rows that `count` leave nearly all of the mesh's successful traffic unserved.
    pub fn is_outage(&self, count: impl Fn(&ImpactRow) -> bool) -> bool {
        let rows = self.failing().filter(|row| row.is_unserved && count(row));
        let unserved = rows.map(|row| row.count).fold(0, u64::saturating_add);
        let (mut total, mut failed) = (0_u64, 0_u64);
        for node in self.judged() {
            total = total.saturating_add(node.total);
            failed = failed.saturating_add(node.failed);
        }
        // If most traffic fails already, the change is probably a repair, which must not wait.
        unserved > failed
            && unserved >= OUTAGE_COUNT_MIN
            && unserved as f64 / total.saturating_sub(failed).max(1) as f64 >= OUTAGE_SHARE_MIN
    }

    /// The impact on all namespaces.
    pub fn merged(&self) -> Impact {
        let mut impact = self.merge(|_| true);
        impact.instances = self.instances(|_| true);
        impact.omitted_rows += (self.instances.len() - impact.instances.len()) as u64;
        // Nodes mostly cut off the same rows.
        let omitted = self.judged.values().map(|node| node.omitted_rows).max();
        impact.omitted_rows = impact.omitted_rows.saturating_add(omitted.unwrap_or(0));
        impact
    }

    /// The replays of the nodes that had traffic.
    pub fn judged(&self) -> impl Iterator<Item = &NodeImpact> {
        self.judged.values()
    }

    /// The instances that would get other settings, in the namespaces that a caller may read.
    pub fn instances(&self, may_read: impl Fn(&str) -> bool) -> Vec<InstanceImpact> {
        let visible = self.instances.values().filter(|it| may_read(&it.namespace));
        visible.take(ROWS_MAX).cloned().collect()
    }

    /// The impact on the rows that a caller may see. Nothing in it depends on the other rows.
    pub fn limited_to(&self, is_visible: impl Fn(&ImpactRow) -> bool) -> Impact {
        Impact {
            limited: true,
            omitted_rows: 0,
            ..self.merge(is_visible)
        }
    }

    fn merge(&self, is_visible: impl Fn(&ImpactRow) -> bool) -> Impact {
        let totals = self.judged.values().map(|node| node.total);
        let total = totals.fold(0, u64::saturating_add);
        let mut merged = BTreeMap::new();
        for (name, node) in &self.judged {
            for row in node.rows.iter().filter(|row| is_visible(row)) {
                let id = (row.effect == Effect::Fails).then(|| row.id());
                let key = (
                    row.effect,
                    &row.traffic,
                    &row.after,
                    &row.before,
                    id.clone(),
                );
                let sum = merged.entry(key).or_insert_with(|| empty_row(row, id));
                sum.count = sum.count.saturating_add(row.count);
                // The caller of a service may be on a node that was not judged.
                sum.share = sum.count as f64 / total.max(sum.count).max(1) as f64;
                if sum.nodes.last().is_none_or(|last| last != name.as_str()) {
                    sum.nodes.push(name.to_string());
                }
            }
        }
        let mut rows = Vec::from_iter(merged.into_values());
        rows.sort_by_key(|row| (row.effect, Reverse(row.count)));
        let omitted_rows = rows.len().saturating_sub(ROWS_MAX) as u64;
        rows.truncate(ROWS_MAX);
        let not_judged = self.not_judged.clone().into_iter();
        let not_judged = not_judged.map(|(reason, nodes)| NotJudged { reason, nodes });
        Impact {
            window_secs: SAMPLE_WINDOW.as_secs(),
            total,
            nodes: self.judged.len() as u64,
            rows,
            omitted_rows,
            not_judged: not_judged.collect(),
            ..Impact::default()
        }
    }
}

fn empty_row(row: &ImpactRow, id: Option<String>) -> MergedRow {
    let mut outcome = truncated(&row.after);
    if row.effect == Effect::Unknown {
        outcome.insert_str(0, "not judged: ");
    }
    if !row.before.is_empty() {
        outcome += &format!(" (was {})", truncated(&row.before));
    }
    MergedRow {
        id: id.unwrap_or_default(),
        traffic: truncated(&row.traffic),
        outcome,
        effect: row.effect,
        ..MergedRow::default()
    }
}

fn truncated(text: &str) -> String {
    text.chars().take(TEXT_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn row(effect: Effect, traffic: &str, count: u64) -> ImpactRow {
        ImpactRow {
            effect,
            traffic: traffic.to_owned(),
            after: "404".to_owned(),
            before: "Cluster/cart".to_owned(),
            count,
            ..ImpactRow::default()
        }
    }

    fn replays(nodes: impl IntoIterator<Item = (u64, Vec<ImpactRow>)>) -> Replays {
        let mut replays = Replays::default();
        for (index, (total, rows)) in nodes.into_iter().enumerate() {
            let impact = NodeImpact {
                is_sampling: true,
                total,
                rows,
                ..NodeImpact::default()
            };
            replays.add(format!("n{index}").parse().unwrap(), Ok(impact));
        }
        replays
    }

    #[test]
    fn rare_failures_add_up_and_precede_any_number_of_harmless_rows() {
        let harmless = (0..60).map(|index| row(Effect::Changes, &format!("/{index}"), 10));
        let cart = |count| row(Effect::Fails, "/cart", count);
        let busy = harmless.chain([cart(1)]).collect();
        let impact = replays([(900, busy), (100, vec![cart(3)]), (0, vec![])]).merged();
        let first = &impact.rows[0];
        assert_eq!(first.share_text(), "0.4 %");
        assert_eq!(first.outcome, "404 (was Cluster/cart)");
        assert_eq!(first.nodes, ["n0", "n1"]);
        assert_eq!((impact.nodes, impact.omitted_rows), (2, 11));
        assert_eq!(impact.not_judged[0].nodes, ["n2"]);
    }

    #[test]
    fn an_outage_takes_nearly_all_of_enough_successes() {
        // Each of two nodes has these numbers.
        for (unserved, served, failed, is_outage) in [
            (50, 0, 0, true),
            (49, 0, 0, false),
            (90, 10, 0, true),
            (89, 11, 0, false),
            (90, 10, 89, true),
            (90, 10, 90, false),
        ] {
            let lost = ImpactRow {
                is_unserved: true,
                ..row(Effect::Fails, "/", unserved)
            };
            let impact = NodeImpact {
                is_sampling: true,
                total: unserved + served + failed,
                failed,
                rows: vec![lost],
                ..NodeImpact::default()
            };
            let mut replays = Replays::default();
            for node in ["n1", "n2"] {
                replays.add(node.parse().unwrap(), Ok(impact.clone()));
            }
            assert_eq!(replays.is_outage(|_| true), is_outage, "{impact:?}");
        }
        let rejected = replays([(500, vec![row(Effect::Fails, "/", 500)])]);
        assert!(!rejected.is_outage(|_| true));
    }

    #[test]
    fn a_share_is_never_rounded_to_none_or_all() {
        let texts = [0.00001, 0.0999, 0.999, 1.0].map(|share| {
            let empty = MergedRow::default();
            MergedRow { share, ..empty }.share_text()
        });
        assert_eq!(texts, ["<0.1 %", "10 %", "99 %", "100 %"]);
    }

    #[test]
    fn an_id_depends_on_the_route_but_not_on_the_sample() {
        let id = |traffic: &str, route: &str, count| {
            let mut moved = crate::report::Move::default();
            moved.from.route = Some(route.into());
            let mut row = row(Effect::Fails, traffic, count);
            row.moves.push(moved);
            row.id()
        };
        let cart = id("GET shop.test/cart/7", "0", 1);
        assert!(cart.starts_with("get-shop.test-cart-"), "{cart}");
        assert_eq!(cart, id("GET shop.test/cart/*", "0", 9));
        assert_ne!(cart, id("GET shop.test/cart/7", "1", 1));
        assert_ne!(cart, id("GET shop.test/Cart/7", "0", 1));
        assert_eq!(id("port 80", "0", 1), id("port 80", "1", 1));
        assert_ne!(id("a/web → a/db", "0", 1), id("a/web → a/api", "0", 1));
    }

    proptest! {
        #[test]
        fn an_id_is_one_shell_word_whatever_clients_send(traffic in ".{0,80}") {
            let id = row(Effect::Fails, &traffic, 1).id();
            prop_assert!(!id.starts_with('-'));
            prop_assert!(id.chars().all(|it| it.is_ascii_alphanumeric() || ".-".contains(it)));
        }

        #[test]
        fn hidden_rows_leave_no_trace_whatever_nodes_report(
            total in 1..=u64::MAX,
            rows in prop::collection::vec(("[ab][a-z]{2}", any::<u64>()), 0..80),
        ) {
            let is_visible = |row: &ImpactRow| row.traffic.starts_with('a');
            let all = Vec::from_iter(rows.iter().map(|it| row(Effect::Fails, &it.0, it.1)));
            let visible = Vec::from_iter(all.iter().filter(|it| is_visible(it)).cloned());
            let seen = |rows| replays(vec![(total, rows); 2]).limited_to(is_visible);
            let impact = seen(all);
            prop_assert!(impact.rows.iter().all(|row| (0.0..=1.0).contains(&row.share)));
            prop_assert_eq!(impact, seen(visible));
        }
    }
}
