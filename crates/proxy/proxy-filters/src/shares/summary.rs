//! Sums the usage of many nodes, so that a node receives one report about all other gossip cells.
//! Reads no clock.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use super::inbox::Inbox;
use super::report::{Batch, LimitUsage, Report, Usage};

/// The keys in one summary, which keeps its reports decodable. The lightest are dropped.
const KEYS_MAX: usize = 480;

/// A limit's id and a key.
type Bucket = (u64, u64);

/// Turns the reports of all cells into a sequence of summaries.
#[derive(Debug)]
pub struct Summarizer {
    origin: u64,
    sequence: u64,
    inboxes: BTreeMap<u64, Inbox>,
}

/// The usage that was new in one round.
#[derive(Debug)]
pub struct Summary {
    origin: u64,
    sequence: u64,
    /// Sorted by bucket.
    buckets: Vec<(Bucket, Sum)>,
}

#[derive(Debug, Default)]
struct Sum {
    total: Requests,
    by_cell: BTreeMap<u64, Requests>,
    debt_ms: u64,
}

#[derive(Debug, Default, Clone, Copy)]
struct Requests {
    admitted: u64,
    rejected: u64,
}

impl Summarizer {
    /// `origin` must be random, so that receivers can distinguish the sequences of two servers.
    pub fn new(origin: u64) -> Self {
        Self {
            origin,
            sequence: 0,
            inboxes: BTreeMap::new(),
        }
    }

    /// Sums what is new in the reports of each cell. Returns `None` if nothing is.
    pub fn summarize(
        &mut self,
        reports: &BTreeMap<u64, Vec<Arc<str>>>,
        now: Instant,
    ) -> Option<Summary> {
        let mut sums = BTreeMap::<Bucket, Sum>::new();
        for (&cell, reports) in reports {
            let inbox = self.inboxes.entry(cell).or_default();
            for batch in inbox.new_batches(reports, now) {
                for LimitUsage { limit, keys } in &batch.limits {
                    for usage in keys {
                        let sum = sums.entry((*limit, usage.key)).or_default();
                        sum.add(cell, usage, batch.age_ms);
                    }
                }
            }
        }
        let mut buckets = Vec::from_iter(sums);
        if buckets.len() > KEYS_MAX {
            buckets.sort_by_key(|(_, sum)| Reverse(sum.total.admitted + sum.total.rejected));
            buckets.truncate(KEYS_MAX);
            buckets.sort_by_key(|(bucket, _)| *bucket);
        }
        self.sequence += 1;
        (!buckets.is_empty()).then_some(Summary {
            origin: self.origin,
            sequence: self.sequence,
            buckets,
        })
    }
}

impl Summary {
    /// The report for the nodes of `cell`, without the usage that they gossip among themselves.
    pub fn report_for(&self, cell: u64) -> Option<String> {
        let mut limits = Vec::<LimitUsage>::new();
        for &((limit, key), ref sum) in &self.buckets {
            let Some(usage) = sum.outside(cell, key) else {
                continue;
            };
            match limits.last_mut().filter(|last| last.limit == limit) {
                Some(last) => last.keys.push(usage),
                None => limits.push(LimitUsage {
                    limit,
                    keys: vec![usage],
                }),
            }
        }
        if limits.is_empty() {
            return None;
        }
        let batch = Batch {
            sequence: self.sequence,
            age_ms: 0,
            limits,
        };
        let (origin, batches) = (self.origin, vec![batch]);
        Some(Report { origin, batches }.to_text())
    }
}

impl Sum {
    fn add(&mut self, cell: u64, usage: &Usage, age_ms: u32) {
        for requests in [&mut self.total, self.by_cell.entry(cell).or_default()] {
            requests.admitted += u64::from(usage.admitted);
            requests.rejected += u64::from(usage.rejected);
        }
        let debt_ms = usage.debt_ms.saturating_sub(age_ms.into());
        self.debt_ms = self.debt_ms.max(debt_ms);
    }

    /// `None` if no other cell has reported the key.
    fn outside(&self, cell: u64, key: u64) -> Option<Usage> {
        let own = self.by_cell.get(&cell).copied().unwrap_or_default();
        let clamp = |count: u64| u32::try_from(count).unwrap_or(u32::MAX);
        self.by_cell.keys().any(|it| *it != cell).then(|| Usage {
            key,
            admitted: clamp(self.total.admitted - own.admitted),
            rejected: clamp(self.total.rejected - own.rejected),
            debt_ms: self.debt_ms,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn report(origin: u64, sequence: u64, limits: Vec<LimitUsage>) -> Arc<str> {
        let batches = vec![Batch {
            sequence,
            age_ms: 0,
            limits,
        }];
        Report { origin, batches }.to_text().into()
    }

    fn usage(limit: u64, key: u64, admitted: u32) -> LimitUsage {
        let keys = vec![Usage {
            key,
            admitted,
            rejected: admitted,
            debt_ms: u64::MAX,
        }];
        LimitUsage { limit, keys }
    }

    fn admitted(text: Option<String>) -> BTreeMap<Bucket, u32> {
        let mut counts = BTreeMap::new();
        let batches = text.map(|text| Report::from_text(&text).unwrap().batches);
        for limit in batches.into_iter().flatten().flat_map(|it| it.limits) {
            for usage in limit.keys {
                assert_eq!(usage.rejected, usage.admitted);
                counts.insert((limit.limit, usage.key), usage.admitted);
            }
        }
        counts
    }

    proptest! {
        #[test]
        fn a_cell_receives_the_usage_of_all_others_once(
            nodes in prop::collection::vec((0..4_u64, 0..2_u64, 0..3_u64, 0..100_u32), 1..20),
        ) {
            let mut reports = BTreeMap::<u64, Vec<Arc<str>>>::new();
            for (origin, &(cell, limit, key, count)) in (1..).zip(&nodes) {
                let text = report(origin, 1, vec![usage(limit, key, count)]);
                reports.entry(cell).or_default().extend([text.clone(), text]);
            }
            let (mut summarizer, now) = (Summarizer::new(99), Instant::now());
            let summary = summarizer.summarize(&reports, now).unwrap();
            for receiver in 0..4 {
                let mut expected = BTreeMap::new();
                for &(_, limit, key, count) in nodes.iter().filter(|it| it.0 != receiver) {
                    *expected.entry((limit, key)).or_default() += count;
                }
                prop_assert_eq!(admitted(summary.report_for(receiver)), expected);
            }
            prop_assert!(summarizer.summarize(&reports, now).is_none());
        }
    }

    #[test]
    fn the_largest_summary_keeps_the_heaviest_keys_and_can_be_decoded() {
        let node = |n: u32| {
            let limits = vec![usage(u64::from(n) + 1, u64::MAX, u32::MAX - n)];
            report(n.into(), u64::MAX, limits)
        };
        let reports = BTreeMap::from([(1, (0..1000).map(node).collect())]);
        let summary = Summarizer::new(7).summarize(&reports, Instant::now());
        let counts = admitted(summary.unwrap().report_for(2));
        assert_eq!(counts.len(), KEYS_MAX);
        assert!(counts.values().all(|it| *it > u32::MAX - KEYS_MAX as u32));
    }
}
