//! Judges the health of each cluster's endpoints, as the stage's nodes see it.

use std::collections::BTreeSet;

use super::finding::{Finding, Severity};
use crate::baseline::Baseline;
use crate::observation::{Endpoints, Node, median_endpoints};
use crate::policy::fraction;
use crate::record::Rollout;
use crate::series::Series;
use crate::stage::Reference;
use crate::text::names;

/// Finds a changed cluster that is less healthy than both on the unchanged nodes and before.
pub(super) fn check(rollout: &Rollout, baseline: &Baseline, nodes: &[Node]) -> Option<Finding> {
    let added = BTreeSet::from_iter(&rollout.stages[rollout.stage].nodes);
    let staged = nodes.iter().filter(|node| added.contains(&node.name));
    let staged = staged.filter_map(Node::usable_report);
    let changed = median_endpoints(staged.filter(|report| report.has_applied));
    let reports = nodes.iter().filter_map(Node::usable_report);
    let unchanged = median_endpoints(reports.filter(|report| !report.has_applied));
    let margin = fraction(rollout.policy.thresholds.unhealthy_endpoints);
    changed.into_iter().find_map(|(cluster, now)| {
        let series =
            Some(Series::of_cluster(cluster)).filter(|it| rollout.change.scope().changes(it))?;
        // These counts include instances without the new Settings. The others are judged one by one.
        if matches!(&series, Series::Service(it) if rollout.change.settings.contains_key(it)) {
            return None;
        }
        let references = [
            (unchanged.get(cluster)).map(|it| (Reference::UnchangedNodes, *it)),
            (baseline.clusters.get(cluster)).map(|it| (Reference::Before, *it)),
        ];
        let mut references = references.into_iter().flatten();
        let (origin, reference) = references.clone().next()?;
        references
            .all(|(_, it)| is_worse(now, it, margin))
            .then(|| {
                let reason = format!(
                    "{series} has {} of {} endpoints healthy on {}, against {} of {} {origin}",
                    now.healthy,
                    now.total,
                    names(added.iter().copied()),
                    reference.healthy,
                    reference.total,
                );
                Finding::new(Severity::Failure, reason)
            })
    })
}

/// Removing endpoints is intended, and new ones may still be starting, so neither alone is worse.
fn is_worse(now: Endpoints, reference: Endpoints, margin: f64) -> bool {
    let unhealthy = |it: Endpoints| it.total.saturating_sub(it.healthy);
    let share = |it: Endpoints| f64::from(unhealthy(it)) / f64::from(it.total.max(1));
    now.healthy < reference.healthy
        && (unhealthy(now) > unhealthy(reference) || now.healthy == 0)
        && share(now) > share(reference) + margin
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scaling_is_not_a_loss_of_health() {
        let worse = |now: [u32; 2], before: [u32; 2]| {
            let of = |[healthy, total]: [u32; 2]| Endpoints { healthy, total };
            is_worse(of(now), of(before), 0.25)
        };
        assert!(worse([0, 2], [2, 2]) && worse([1, 2], [2, 2]) && worse([0, 2], [2, 4]));
        assert!(!worse([1, 1], [8, 8]) && !worse([0, 0], [2, 2]) && !worse([1, 3], [6, 8]));
        assert!(!worse([2, 8], [2, 2]) && !worse([3, 4], [4, 4]) && !worse([0, 2], [0, 2]));
    }
}
