//! The words for a lost quorum, which commands, `doctor` and the dashboard share.

use std::fmt;

/// One voter, as a node without a quorum sees it.
#[derive(Debug, Clone, Copy)]
pub struct Voter<'a> {
    /// Its name.
    pub name: &'a str,
    /// Whether the node has lost contact with it.
    pub is_down: bool,
    /// Whether its log is known to have been deleted or moved while it ran.
    pub has_lost_log: bool,
}

/// The voters of a store that has no quorum. It is displayed as the cause, such as
/// `no quorum: m1 and m2 are down`. The default is for voters that are not known.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct QuorumLoss {
    down: Vec<String>,
    without_log: Vec<String>,
    running: usize,
}

impl QuorumLoss {
    /// `voters` includes the node that reports.
    pub fn new<'a>(voters: impl IntoIterator<Item = Voter<'a>>) -> Self {
        let mut loss = Self::default();
        for voter in voters {
            if voter.is_down {
                loss.down.push(voter.name.to_owned());
            } else if voter.has_lost_log {
                loss.without_log.push(voter.name.to_owned());
            } else {
                loss.running += 1;
            }
        }
        loss.down.sort();
        loss.without_log.sort();
        loss
    }

    /// Whether too many voters are down or without a log for an election to help.
    pub fn lacks_majority(&self) -> bool {
        let absent = self.down.len() + self.without_log.len();
        absent > 0 && self.running <= absent
    }

    /// What brings the quorum back.
    pub fn remedy(&self) -> &'static str {
        if !self.without_log.is_empty() {
            return self.lost_log_remedy();
        }
        match self.down.len() {
            down if self.running > down => {
                "most voters are running: check their peer ports and their logs"
            }
            0 => "start the servers that are down; if they are lost, see `skein recover --help`",
            1 => "start or reconnect it; if it is gone for good, see `skein recover --help`",
            _ => "start or reconnect them; if they are gone for good, see `skein recover --help`",
        }
    }

    /// A restart discards the state of a server without a log, which may have the only copy of a write.
    fn lost_log_remedy(&self) -> &'static str {
        let with_log = self.running + self.down.len();
        if !self.lacks_majority() {
            "once the other voters have a quorum, restart each server without a log"
        } else if with_log > self.without_log.len() {
            "start the servers that are down before you restart one without a log; if they are gone \
             for good, see `skein recover --help`"
        } else if with_log > 0 {
            "restart no server without a log: save its state with `skein snapshot save FILE --local \
             --endpoints NODE`, then see `skein recover --help`"
        } else {
            "restart no server without a log: save its state with `skein snapshot save FILE --local \
             --endpoints NODE`, then see `skein snapshot restore --help`"
        }
    }
}

impl fmt::Display for QuorumLoss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let down = clause(&self.down, "is down", "are down");
        let lost = clause(
            &self.without_log,
            "has lost its log",
            "have lost their logs",
        );
        match (down, lost) {
            (None, None) => write!(f, "no quorum"),
            (Some(cause), None) | (None, Some(cause)) => write!(f, "no quorum: {cause}"),
            (Some(down), Some(lost)) => write!(f, "no quorum: {down}, and {lost}"),
        }
    }
}

fn clause(names: &[String], singular: &str, plural: &str) -> Option<String> {
    match names {
        [] => None,
        [only] => Some(format!("{only} {singular}")),
        [others @ .., last] => Some(format!("{} and {last} {plural}", others.join(", "))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn loss(voters: usize, down: usize) -> QuorumLoss {
        with_lost_logs(voters, down, 0)
    }

    fn with_lost_logs(voters: usize, down: usize, lost: usize) -> QuorumLoss {
        let names = ["m1", "m2", "m3", "m4", "m5"].into_iter().take(voters);
        let voter = |(index, name)| Voter {
            name,
            is_down: index < down,
            has_lost_log: (down..down + lost).contains(&index),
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
    fn the_cause_names_every_voter_without_a_log() {
        let cause = |down, lost| with_lost_logs(3, down, lost).to_string();
        assert_eq!(cause(0, 2), "no quorum: m1 and m2 have lost their logs");
        assert_eq!(
            cause(1, 1),
            "no quorum: m1 is down, and m2 has lost its log"
        );
    }

    #[test]
    fn a_server_without_a_log_is_restarted_only_beside_a_majority() {
        for (voters, down, lost, start, end) in [
            (3, 0, 1, "once the other voters", "without a log"),
            (5, 1, 1, "once the other voters", "without a log"),
            (3, 1, 1, "start the servers", "`skein recover --help`"),
            (3, 0, 2, "restart no server", "`skein recover --help`"),
            (3, 1, 2, "restart no server", "`skein recover --help`"),
            (2, 0, 1, "restart no server", "`skein recover --help`"),
            (1, 0, 1, "restart no server", "restore --help`"),
        ] {
            let loss = with_lost_logs(voters, down, lost);
            let remedy = loss.remedy();
            assert!(
                remedy.starts_with(start) && remedy.ends_with(end),
                "{loss:?}: {remedy}"
            );
        }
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
