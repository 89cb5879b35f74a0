//! Keeps each node's reported crashes for a while, so that a crash loop stays one problem although
//! the node is often down.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use mesh_report::doctor::NodeFacts;
use mesh_report::report::Crashes;
use parking_lot::Mutex;

/// How long a report stands in for a node that sends none. After that, the node is simply down.
const LIFETIME: Duration = Duration::from_secs(120);

/// The crashes in each node's last report, with the time of that report.
#[derive(Debug, Default)]
pub struct ReportedCrashes(Mutex<BTreeMap<String, (Instant, Crashes)>>);

impl ReportedCrashes {
    /// Sets [`NodeFacts::crashes`].
    pub(super) fn add_to(&self, nodes: &mut [NodeFacts], now: Instant) {
        let mut known = self.0.lock();
        known.retain(|_, (time, _)| now.saturating_duration_since(*time) < LIFETIME);
        for node in nodes {
            match node.probe.map(|it| it.vitals.crashes) {
                Some(Some(crashes)) => _ = known.insert(node.name.clone(), (now, crashes)),
                Some(None) => _ = known.remove(&node.name),
                None => {}
            }
            node.crashes = known.get(&node.name).map(|(_, crashes)| *crashes);
        }
    }
}

#[cfg(test)]
mod tests {
    use mesh_report::doctor::Probe;

    use super::*;

    #[test]
    fn a_report_stands_in_until_the_next_one_or_for_two_minutes() {
        let (reported, start) = (ReportedCrashes::default(), Instant::now());
        let has_crashes = |probe, seconds| {
            let mut nodes = [NodeFacts {
                probe,
                ..NodeFacts::default()
            }];
            reported.add_to(&mut nodes, start + Duration::from_secs(seconds));
            nodes[0].crashes.is_some()
        };
        let mut crashing = Probe::default();
        crashing.vitals.crashes = Some(Crashes::default());
        assert!(has_crashes(Some(crashing), 0) && has_crashes(None, 119));
        assert!(!has_crashes(None, 120));
        assert!(has_crashes(Some(crashing), 130) && !has_crashes(Some(Probe::default()), 131));
    }
}
