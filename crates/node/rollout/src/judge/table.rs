//! Lines up the traffic of a stage with its baseline and with the unchanged nodes.

use std::collections::{BTreeMap, BTreeSet};

use model::NodeName;

use crate::baseline::Baseline;
use crate::evidence::Window;
use crate::history::Usual;
use crate::rate::Rate;
use crate::scope::Scope;
use crate::series::{Flow, Series};
use crate::text::names;
use crate::traffic::{Counts, Interval};

/// [`Side::mix`] counts in these fractions of a request.
const MIX_UNIT: f64 = 1000.0;

/// Some traffic on some nodes, now and before the stage.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Side {
    pub(super) now: Counts,
    pub(super) before: Counts,
    /// What `now` would be without the change. Flows have baselines of different lengths, so
    /// `before` does not weigh them by their rates.
    mix: Counts,
    /// The variance of the expected number of requests.
    pub(super) variance: f64,
    /// As in [`Usual`].
    pub(super) arrivals: f64,
    pub(super) burst: f64,
    pub(super) stuck: f64,
}

impl Side {
    /// What a counter would be without the change.
    pub(super) fn expected(&self, counter: impl Fn(&Counts) -> u64) -> f64 {
        counter(&self.mix) as f64 / MIX_UNIT
    }

    pub(super) fn expected_requests(&self) -> f64 {
        self.expected(|it| it.requests)
    }

    /// How many requests tend to arrive together.
    pub(super) fn batch(&self) -> f64 {
        (self.variance / self.expected_requests().max(1.0 / MIX_UNIT)).max(1.0)
    }

    /// A share before the stage.
    pub(super) fn usual(&self, rate: impl Fn(&Counts) -> Rate) -> Rate {
        let (before, mix) = (rate(&self.before), rate(&self.mix));
        match mix.total > 0.0 {
            true => Rate::of_share(mix.share(), before.total),
            false => before,
        }
    }

    /// Whether it has clearly more requests than before.
    pub(super) fn has_gained(&self) -> bool {
        self.now.requests as f64 > self.expected_requests() + 2.0 * self.variance.sqrt()
    }

    pub(super) fn add(&mut self, other: &Self) {
        self.now.add(&other.now);
        self.before.add(&other.before);
        self.mix.add(&other.mix);
        self.variance += other.variance;
        self.arrivals += other.arrivals;
        self.burst += other.burst;
        self.stuck += other.stuck;
    }

    fn add_usual(&mut self, usual: &Usual, span_ms: u64) {
        let expected = usual.expected(span_ms);
        self.before.add(&usual.counts);
        self.mix.add(
            &usual
                .counts
                .scaled(MIX_UNIT * expected / usual.counts.requests.max(1) as f64),
        );
        self.variance += expected * (1.0 + usual.batch as f64);
        self.arrivals += usual.arrivals as f64;
        if usual.arrivals > 0 || self.now.requests > 0 {
            self.burst += usual.burst as f64;
        }
        self.stuck += usual.stuck as f64;
    }
}

/// The figures of one flow or series.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Row {
    pub(super) staged: Side,
    pub(super) unchanged: Side,
    /// The bad outcomes on the staged nodes that the author has accepted.
    pub(super) intended: Counts,
    /// Whether the change can affect it.
    pub(super) is_watched: bool,
    /// Whether its successes show that the change works.
    pub(super) is_proof: bool,
    /// Whether some of it is meant to stop.
    pub(super) is_given_up: bool,
    /// Whether instances without the change may be holding up its clients.
    pub(super) has_old_instances: bool,
    /// Whether it arrives at an entry that had traffic before.
    pub(super) has_known_entry: bool,
}

impl Row {
    pub(super) fn add(&mut self, other: &Self) {
        self.staged.add(&other.staged);
        self.unchanged.add(&other.unchanged);
        self.intended.add(&other.intended);
        self.is_watched |= other.is_watched;
        self.is_proof |= other.is_proof;
        self.is_given_up |= other.is_given_up;
        self.has_old_instances |= other.has_old_instances;
        self.has_known_entry |= other.has_known_entry;
    }
}

/// The rows of one window.
pub(super) struct Table<'a> {
    /// The only staged node that is included, or `None` for all.
    pub(super) node: Option<&'a NodeName>,
    /// The staged nodes, for reasons.
    pub(super) nodes: String,
    pub(super) span_ms: u64,
    pub(super) flows: BTreeMap<&'a Flow, Row>,
    /// The sums of the watched flows.
    pub(super) series: BTreeMap<&'a Series, Row>,
    /// The sums of all flows by their entry.
    pub(super) entries: BTreeMap<&'a Series, Row>,
}

impl Table<'_> {
    /// The sum of some flows, without handshakes.
    pub(super) fn sum(&self, includes: impl Fn(&Flow, &Row) -> bool) -> Row {
        let mut sum = Row::default();
        for (flow, row) in &self.flows {
            if !flow.is_handshake() && includes(flow, row) {
                sum.add(row);
            }
        }
        sum
    }
}

/// What windows are compared with.
#[derive(Clone, Copy)]
pub(super) struct References<'a> {
    pub(super) scope: Scope<'a>,
    pub(super) staged: &'a Baseline,
    pub(super) unchanged: &'a BTreeMap<NodeName, Vec<(Flow, Usual)>>,
}

impl<'a> References<'a> {
    /// The table of all staged nodes, and then that of each one where the sum could hide it.
    pub(super) fn tables(self, window: &'a Window) -> impl Iterator<Item = Table<'a>> {
        let mut unchanged = BTreeMap::new();
        for (name, interval) in &window.unchanged {
            add_node(&mut unchanged, interval, self.unchanged.get(name));
        }
        let is_sum =
            window.changed.len() > 1 || unchanged.keys().any(|it| it.called_service().is_some());
        let single = window.changed.keys().filter(move |_| is_sum).map(Some);
        [None]
            .into_iter()
            .chain(single)
            .map(move |node| self.table(window, node, &unchanged))
    }

    fn table(
        self,
        window: &'a Window,
        node: Option<&'a NodeName>,
        unchanged: &BTreeMap<&'a Flow, Side>,
    ) -> Table<'a> {
        let included = window
            .changed
            .iter()
            .filter(|(name, _)| node.is_none_or(|it| it == *name));
        let mut staged = BTreeMap::new();
        for (name, interval) in included.clone() {
            add_node(
                &mut staged,
                interval,
                self.staged.nodes.get(name).map(|it| &it.flows),
            );
        }
        // A call to a service that the stage serves is charged to it, wherever the caller is.
        let served = staged
            .keys()
            .copied()
            .filter(|it| node.is_none() && self.scope.is_proven_by(it));
        let served = BTreeSet::from_iter(served.filter_map(Flow::served_service));
        let mut flows = BTreeMap::<&Flow, Row>::new();
        for (flow, side) in staged {
            flows.entry(flow).or_default().staged = side;
        }
        for (flow, side) in unchanged {
            let row = flows.entry(flow).or_default();
            match flow.called_service().is_some_and(|it| served.contains(it)) {
                true => row.staged.add(side),
                false => row.unchanged = *side,
            }
        }
        let mut entries = BTreeMap::<&Series, Row>::new();
        for (flow, row) in &mut flows {
            row.is_watched = self.scope.watches(flow);
            row.is_proof = row.is_watched && self.scope.is_proven_by(flow);
            row.is_given_up = self.scope.gives_up(flow);
            row.intended = self.scope.intended(flow, &row.staged.now);
            if let Some(old) = flow.called_service().and_then(|it| window.old.get(it)) {
                row.staged.now = old.excuse(&row.staged.now, self.scope.covers(flow));
                row.is_proof &= self.scope.covers(flow);
                row.has_old_instances = true;
            }
            if let Some(entry) = &flow.entry {
                entries.entry(entry).or_default().add(row);
            }
        }
        let mut series = BTreeMap::<&Series, Row>::new();
        for (flow, row) in &mut flows {
            let entry = flow.entry.as_ref().and_then(|it| entries.get(it));
            row.has_known_entry = entry.is_none_or(|it| it.staged.before.requests > 0);
            for name in flow.series().filter(|_| row.is_watched) {
                series.entry(name).or_default().add(row);
            }
        }
        Table {
            node,
            nodes: names(included.map(|(name, _)| name)),
            span_ms: window.span_ms(),
            flows,
            series,
            entries,
        }
    }
}

fn add_node<'a>(
    sides: &mut BTreeMap<&'a Flow, Side>,
    now: &'a Interval,
    usual: Option<&'a Vec<(Flow, Usual)>>,
) {
    for (flow, counts) in &now.flows {
        sides.entry(flow).or_default().now.add(counts);
    }
    for (flow, usual) in usual.into_iter().flatten() {
        sides.entry(flow).or_default().add_usual(usual, now.span_ms);
    }
}
