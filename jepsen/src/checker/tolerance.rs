//! Checks that no node reports a higher failure tolerance than the injected faults leave.

use std::time::Duration;

use super::Anomaly;

/// What one node reported.
#[derive(Debug)]
pub(crate) struct Sample {
    pub(crate) at: Duration,
    pub(crate) node: String,
    pub(crate) reported: u64,
    pub(crate) topology: Topology,
}

/// The state of the voters and the network, as the nemesis has set it.
#[derive(Debug, Clone)]
pub(crate) struct Topology {
    pub(crate) running: Vec<usize>,
    /// Indexed by caller, then target.
    pub(crate) can_call: Vec<Vec<bool>>,
}

pub(crate) fn check(samples: &[Sample]) -> Result<(), Anomaly> {
    if samples.is_empty() {
        return Err(Anomaly::undecided(
            "no node reported its tolerance under steady faults",
        ));
    }
    let overstated = samples.iter().filter_map(|sample| {
        let Sample {
            at,
            node,
            reported,
            topology,
        } = sample;
        let real = topology.tolerance();
        (*reported > real)
            .then(|| format!("at {at:.1?}, {node} reported {reported} instead of {real}"))
    });
    let evidence: Vec<String> = overstated.collect();
    match evidence.is_empty() {
        true => Ok(()),
        false => Err(Anomaly::new(
            "a node reported a higher failure tolerance than the real one",
            evidence,
        )),
    }
}

impl Topology {
    /// One less than the fewest further failures that can stop writes, or 0.
    fn tolerance(&self) -> u64 {
        let is_fatal = |failed: &u32| {
            let survivors = self
                .running
                .iter()
                .filter(|node| failed & (1 << **node) == 0);
            !self.can_elect(&Vec::from_iter(survivors.copied()))
        };
        let fatal = (0..1_u32 << self.can_call.len()).filter(is_fatal);
        fatal
            .map(u32::count_ones)
            .min()
            .unwrap_or(0)
            .saturating_sub(1)
            .into()
    }

    /// Any survivor may be the only one with the last entry, and then votes for no other.
    fn can_elect(&self, survivors: &[usize]) -> bool {
        let wins = |candidate: usize, ahead: usize| {
            let grants = |voter: &&usize| {
                **voter == candidate || (**voter != ahead && self.can_call[candidate][**voter])
            };
            survivors.iter().filter(grants).count() > self.can_call.len() / 2
        };
        !survivors.is_empty()
            && survivors
                .iter()
                .all(|ahead| survivors.iter().any(|it| wins(*it, *ahead)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn topology(voters: usize, running: usize, cuts: &[(usize, usize)]) -> Topology {
        let calls = |from| (0..voters).map(|to| !cuts.contains(&(from, to))).collect();
        Topology {
            running: (0..running).collect(),
            can_call: (0..voters).map(calls).collect(),
        }
    }

    #[test]
    fn the_real_tolerance_follows_from_the_nodes_and_their_links() {
        assert_eq!(
            [5, 4, 3, 2].map(|up| topology(5, up, &[]).tolerance()),
            [2, 1, 0, 0]
        );
        assert_eq!(topology(3, 3, &[]).tolerance(), 1);
        assert_eq!(topology(3, 3, &[(1, 2)]).tolerance(), 0);
        assert_eq!(
            topology(5, 5, &[(0, 4), (1, 4), (2, 4), (3, 4)]).tolerance(),
            1
        );
    }

    #[test]
    fn only_an_overstatement_is_an_anomaly() {
        let passes = |reported| {
            let topology = topology(5, 4, &[]);
            check(&[Sample {
                at: Duration::ZERO,
                node: "n1".into(),
                reported,
                topology,
            }])
            .is_ok()
        };
        assert_eq!([0, 1, 2].map(passes), [true, true, false]);
        assert!(check(&[]).is_err_and(|it| it.is_undecided()));
    }
}
