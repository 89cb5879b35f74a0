//! A stage's traffic since some moment, with the worst seconds of each series.

use std::collections::BTreeMap;

use model::NodeName;

use super::outcome::Outcome;
use super::table::Table;
use crate::evidence::Window;
use crate::series::Series;
use crate::traffic::Counts;

/// The bursts that are kept. Further series are judged with their worst seconds.
const BURSTS_MAX: usize = 50_000;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    node: Option<NodeName>,
    series: Series,
    outcome: Outcome,
}

impl Key {
    fn new(table: &Table<'_>, series: &Series, outcome: Outcome) -> Self {
        Self {
            node: table.node.cloned(),
            series: series.clone(),
            outcome,
        }
    }
}

/// A few seconds of traffic for each series and bad outcome.
#[derive(Debug, Default)]
pub(super) struct Bursts(BTreeMap<Key, Counts>);

impl Bursts {
    /// From the tables of the last seconds.
    pub(super) fn of<'a>(tables: impl Iterator<Item = Table<'a>>, slow_ms: u64) -> Self {
        let mut bursts = BTreeMap::new();
        for table in tables {
            for (series, row) in &table.series {
                let seen = Outcome::ALL
                    .into_iter()
                    .filter(|it| it.rate(&row.staged.now, slow_ms).bad > 0.0);
                bursts.extend(seen.map(|it| (Key::new(&table, series, it), row.staged.now)));
            }
        }
        Self(bursts)
    }

    pub(super) fn get(&self, table: &Table<'_>, series: &Series, outcome: Outcome) -> Counts {
        self.0
            .get(&Key::new(table, series, outcome))
            .copied()
            .unwrap_or_default()
    }
}

#[derive(Debug, Default)]
pub(super) struct Span {
    pub(super) window: Window,
    pub(super) worst: Bursts,
}

impl Span {
    pub(super) fn extend(&mut self, window: &Window, latest: &Bursts, slow_ms: u64) {
        self.window.extend(window);
        let worst = &mut self.worst.0;
        for (key, counts) in &latest.0 {
            let bad = |it: &Counts| key.outcome.rate(it, slow_ms).bad;
            if worst
                .get(key)
                .map_or(worst.len() < BURSTS_MAX, |it| bad(counts) > bad(it))
            {
                worst.insert(key.clone(), *counts);
            }
        }
    }
}
