//! Decides which endpoints of each priority level get traffic, and each level's share.
//!
//! Ejected endpoints return before unhealthy ones are used. Unreachable ones are then left out, unless
//! no other is chosen. They never cause panic mode: a failed probe may be what marks a demoted primary.

use proxy_config::compiled::Cluster;

use crate::health::Availability;
use crate::priority::{HostCounts, Share, shares};

/// The endpoints of one priority level that get traffic.
pub(crate) struct Selection {
    /// Their indices, ascending.
    pub(crate) chosen: Vec<usize>,
    pub(crate) share: Share,
}

/// `levels` has the ascending indices of each level's endpoints.
pub(crate) fn select(
    cluster: &Cluster,
    levels: &[Vec<usize>],
    availability: &Availability,
) -> Vec<Selection> {
    let is_reachable = |index: &usize| !availability.is_unreachable(*index);
    let has_reachable = |levels: &[Selection]| {
        levels
            .iter()
            .flat_map(|level| &level.chosen)
            .any(is_reachable)
    };
    let mut selected = by_health(cluster, levels, |index| availability.is_available(index));
    if selected.iter().any(|level| level.share.panic) || !has_reachable(&selected) {
        let is_healthy = |index| availability.is_available(index) || availability.is_ejected(index);
        selected = by_health(cluster, levels, is_healthy);
    }
    let are_all_reachable = selected
        .iter()
        .flat_map(|level| &level.chosen)
        .all(is_reachable);
    if are_all_reachable || !has_reachable(&selected) {
        return selected;
    }
    let mut counts = Vec::new();
    for (level, members) in selected.iter_mut().zip(levels) {
        level.chosen.retain(is_reachable);
        counts.push(HostCounts {
            total: members.len(),
            healthy: level.chosen.len(),
        });
    }
    for (level, share) in
        selected
            .iter_mut()
            .zip(shares(&counts, cluster.overprovisioning_factor, 0))
    {
        level.share.percent = share.percent;
    }
    selected
}

fn by_health(
    cluster: &Cluster,
    levels: &[Vec<usize>],
    is_usable: impl Fn(usize) -> bool,
) -> Vec<Selection> {
    let counts = Vec::from_iter(levels.iter().map(|members| HostCounts {
        total: members.len(),
        healthy: members.iter().filter(|index| is_usable(**index)).count(),
    }));
    let shares = shares(
        &counts,
        cluster.overprovisioning_factor,
        cluster.panic_threshold,
    );
    let select = |(members, share): (&Vec<usize>, Share)| {
        let mut chosen = members.clone();
        chosen.retain(|index| share.panic || is_usable(*index));
        Selection { chosen, share }
    };
    levels.iter().zip(shares).map(select).collect()
}
