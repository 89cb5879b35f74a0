//! The words for a lost quorum, which commands, `doctor` and the dashboard share.

use std::fmt;

/// One voter, as a node without a quorum sees it.
#[derive(Debug, Clone, Copy)]
pub struct Voter<'a> {
    /// Its name.
    pub name: &'a str,
    /// Whether the node has lost contact with it.
    pub is_down: bool,
}

/// The voters of a store that has no quorum. It is displayed as the cause, such as
/// `no quorum: m1 and m2 are down`. The default is for voters that are not known.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct QuorumLoss {
    down: Vec<String>,
    running: usize,
}

impl QuorumLoss {
    /// `voters` includes the node that reports.
    pub fn new<'a>(voters: impl IntoIterator<Item = Voter<'a>>) -> Self {
        let mut loss = Self::default();
        for voter in voters {
            if voter.is_down {
                loss.down.push(voter.name.to_owned());
            } else {
                loss.running += 1;
            }
        }
        loss.down.sort();
        loss
    }

    /// Whether too many voters are down for an election to help.
    pub fn lacks_majority(&self) -> bool {
        !self.down.is_empty() && self.running <= self.down.len()
    }

    /// What brings the quorum back.
    pub fn remedy(&self) -> &'static str {
        match self.down.len() {
            down if self.running > down => {
                "most voters are running: check their peer ports and their logs"
            }
            0 => "start the servers that are down; if they are lost, see `skein recover --help`",
            1 => "start or reconnect it; if it is gone for good, see `skein recover --help`",
            _ => "start or reconnect them; if they are gone for good, see `skein recover --help`",
        }
    }
}

impl fmt::Display for QuorumLoss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.down.as_slice() {
            [] => write!(f, "no quorum"),
            [only] => write!(f, "no quorum: {only} is down"),
            [others @ .., last] => {
                write!(f, "no quorum: {} and {last} are down", others.join(", "))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn loss(voters: usize, down: usize) -> QuorumLoss {
        let names = ["m1", "m2", "m3", "m4", "m5"].into_iter().take(voters);
        let voter = |(index, name)| Voter {
            name,
            is_down: index < down,
        };
        QuorumLoss::new(names.enumerate().rev().map(voter))
    }

    #[test]
    fn the_cause_names_every_voter_that_is_down() {
        assert_eq!(loss(3, 0).to_string(), "no quorum");
        assert_eq!(loss(2, 1).to_string(), "no quorum: m1 is down");
        assert_eq!(loss(5, 3).to_string(), "no quorum: m1, m2 and m3 are down");
    }

    #[test]
    fn recovery_is_suggested_only_without_a_running_majority() {
        for voters in 1..=5 {
            for down in 0..voters {
                let (loss, is_lost) = (loss(voters, down), voters - down < voters / 2 + 1);
                assert_eq!(loss.lacks_majority(), is_lost, "{loss:?}");
                assert_eq!(loss.remedy().contains("recover"), is_lost, "{loss:?}");
            }
        }
    }
}
