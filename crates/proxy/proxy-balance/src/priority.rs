//! Distribution of traffic among priority levels: the first level gets everything while it is
//! healthy enough, and the excess spills over to the next.
//!
//! Follows "Priority levels" and "Overprovisioning factor" in Envoy's architecture overview.

use proxy_config::compiled::Cluster;

/// The endpoint counts of one level.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct HostCounts {
    pub(crate) total: usize,
    pub(crate) healthy: usize,
}

/// A level's share of the traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Share {
    /// Percentage of requests; all levels add up to 100.
    pub(crate) percent: u32,
    /// Whether its unhealthy endpoints are used too.
    pub(crate) panic: bool,
}

/// Computes each level's share. A level can carry min(100, `overprovisioning` × healthy / total)
/// percent, so with 140 it spills over below 72 percent healthy. A level with fewer than
/// `threshold` percent healthy is in panic mode, unless the levels together can carry all traffic.
pub(crate) fn shares(counts: &[HostCounts], overprovisioning: u32, threshold: u8) -> Vec<Share> {
    let capacity = |level: &HostCounts| {
        let percent = level.healthy * overprovisioning as usize / level.total.max(1);
        // One healthy endpoint among hundreds must not round down to none.
        percent.clamp(level.healthy.min(1), 100) as u32
    };
    let capacities: Vec<u32> = counts.iter().map(capacity).collect();
    let sum = capacities.iter().sum::<u32>();
    let panics = |level: &HostCounts| match threshold {
        Cluster::PANIC_WHEN_NONE_HEALTHY => sum == 0,
        _ => sum < 100 && level.healthy * 100 < level.total * usize::from(threshold),
    };
    let panics: Vec<bool> = counts.iter().map(panics).collect();
    // If no endpoint is healthy, or all levels are in panic mode, share by size.
    let by_size = sum == 0 || panics.iter().all(|panic| *panic);
    let all: usize = counts.iter().map(|level| level.total).sum();
    let wanted = counts.iter().zip(&capacities).map(|(level, capacity)| {
        if by_size {
            (level.total * 100 / all.max(1)) as u32
        } else {
            capacity * 100 / sum.min(100)
        }
    });
    let mut left = 100;
    let mut shares: Vec<Share> = wanted
        .zip(&panics)
        .map(|(wanted, panic)| {
            let percent = wanted.min(left);
            left -= percent;
            Share {
                percent,
                panic: *panic,
            }
        })
        .collect();
    // The rounding remainder goes to the first level that gets any traffic.
    if let Some(first) = shares.iter_mut().find(|share| share.percent > 0) {
        first.percent += left;
    } else if let Some(first) = shares.first_mut() {
        first.percent = 100;
    }
    shares
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The percentages and panic flags for levels given as (healthy, total).
    fn of(levels: &[(usize, usize)], threshold: u8) -> (Vec<u32>, Vec<bool>) {
        let level_counts = levels.iter().map(|&(healthy, all)| HostCounts {
            total: all,
            healthy,
        });
        let shares = shares(&level_counts.collect::<Vec<_>>(), 140, threshold);
        (
            shares.iter().map(|share| share.percent).collect(),
            shares.iter().map(|share| share.panic).collect(),
        )
    }

    /// The tables in Envoy's documentation, apart from rounding.
    #[test]
    fn excess_traffic_spills_over_to_the_next_level() {
        for (levels, percents) in [
            (vec![(100, 100), (100, 100)], vec![100, 0]),
            (vec![(72, 100), (72, 100)], vec![100, 0]),
            (vec![(71, 100), (71, 100)], vec![99, 1]),
            (vec![(50, 100), (50, 100)], vec![70, 30]),
            (vec![(25, 100), (100, 100)], vec![35, 65]),
            (vec![(0, 100), (100, 100)], vec![0, 100]),
            (vec![(20, 100), (20, 100), (100, 100)], vec![28, 28, 44]),
            (vec![(100, 100), (0, 100), (0, 100)], vec![100, 0, 0]),
            (vec![(5, 5)], vec![100]),
            (vec![(3, 5)], vec![100]),
        ] {
            let (found, panics) = of(&levels, 50);
            assert_eq!(found, percents, "{levels:?}");
            assert!(!panics.contains(&true), "{levels:?}");
        }
    }

    #[test]
    fn levels_panic_when_their_combined_capacity_is_too_low() {
        // 35 and 35 of 100: shared evenly, and both are below the threshold.
        assert_eq!(
            of(&[(25, 100), (25, 100)], 50),
            (vec![50, 50], vec![true, true])
        );
        assert_eq!(
            of(&[(5, 100), (60, 100)], 50),
            (vec![8, 92], vec![true, false])
        );
        assert_eq!(of(&[(0, 10), (0, 30)], 50), (vec![25, 75], vec![true; 2]));
        assert_eq!(of(&[(25, 100), (25, 100)], 0).1, [false, false]);
        assert_eq!(of(&[(0, 10), (0, 30)], 0).1, [false, false]);
        // The same for a single level.
        assert_eq!(of(&[(80, 100)], 90), (vec![100], vec![false]));
        assert_eq!(of(&[(70, 100)], 90), (vec![100], vec![true]));
    }

    #[test]
    fn by_default_one_healthy_endpoint_prevents_panic_mode() {
        let of = |levels: &[_]| of(levels, Cluster::PANIC_WHEN_NONE_HEALTHY);
        assert_eq!(of(&[(1, 3)]), (vec![100], vec![false]));
        assert_eq!(of(&[(1, 1000)]), (vec![100], vec![false]));
        assert_eq!(of(&[(0, 2), (1, 3)]), (vec![0, 100], vec![false; 2]));
        assert_eq!(of(&[(0, 2), (1, 1000)]), (vec![0, 100], vec![false; 2]));
        assert_eq!(of(&[(0, 1), (0, 3)]), (vec![25, 75], vec![true; 2]));
    }

    #[test]
    fn shares_add_up_to_100_and_go_only_to_levels_that_can_serve() {
        for first in 0..=7 {
            for second in 0..=5 {
                for third in 0..=3 {
                    let levels = [(first, 7), (second, 5), (third, 3)];
                    for threshold in [0, 1, 50, 100] {
                        let (percents, panics) = of(&levels, threshold);
                        assert_eq!(percents.iter().sum::<u32>(), 100, "{levels:?}");
                        let any = first + second + third > 0 || threshold > 0;
                        let served = levels.iter().zip(&percents).zip(&panics);
                        for (((healthy, _), percent), panic) in served {
                            let serves = *healthy > 0 || *panic;
                            assert!(serves || *percent == 0 || !any, "{levels:?} {percents:?}");
                        }
                    }
                }
            }
        }
    }
}
