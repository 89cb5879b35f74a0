//! The words for a lost quorum, which commands, `doctor` and the dashboard share.

mod views;

use std::fmt;

const NETWORK_REMEDY: &str = "repair the network between the servers' peer and gossip ports";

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
    /// The voters that run although `reporter` has lost contact with them.
    cut_off: Vec<String>,
    reporter: String,
    /// Whether one of those has a quorum.
    is_quorum_elsewhere: bool,
    /// Whether `reporter` was removed from the mesh, and so knows nothing about the voters.
    is_removed: bool,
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

    /// For a server that has no quorum because it was removed. A recovery there would fork the mesh.
    pub fn of_removed(server: &str) -> Self {
        Self {
            reporter: server.to_owned(),
            is_removed: true,
            ..Self::default()
        }
    }

    /// Records that `voter`, which `reporter` takes for down, has responded to a client.
    pub fn mark_cut_off(&mut self, reporter: &str, voter: &str, has_quorum: bool) {
        if let Some(index) = self.down.iter().position(|it| it == voter) {
            self.cut_off.push(self.down.remove(index));
            self.cut_off.sort();
            reporter.clone_into(&mut self.reporter);
            self.is_quorum_elsewhere |= has_quorum;
        }
    }

    /// Whether [`Self::mark_cut_off`] has changed anything.
    pub fn has_cut_off_voters(&self) -> bool {
        !self.cut_off.is_empty()
    }

    /// Whether this voter runs, but is cut off from the node that reports.
    pub fn is_cut_off(&self, voter: &str) -> bool {
        self.cut_off.iter().any(|it| it == voter)
    }

    /// The cause, its effect and its remedy, as every view has them.
    pub fn notice(&self) -> String {
        format!("{self}, so reads and writes fail; {}", self.remedy())
    }

    /// The cause, and its effect on the clients of one server.
    pub(crate) fn effect_on(&self, server: &str) -> String {
        format!("{self}, so reads and writes through {server} fail")
    }

    /// Whether an election cannot help, as when too many voters are down, cut off or without a log.
    pub fn lacks_majority(&self) -> bool {
        let absent = self.down.len() + self.without_log.len() + self.cut_off.len();
        self.is_removed || (absent > 0 && self.running <= absent)
    }

    /// What brings the quorum back.
    pub fn remedy(&self) -> &'static str {
        if self.is_removed {
            return "use the remaining servers, and stop this one or join it again";
        }
        if self.has_cut_off_voters() {
            return self.cut_off_remedy();
        }
        if !self.without_log.is_empty() {
            return self.lost_log_remedy();
        }
        // A minority cannot tell a partition from stopped servers, and a recovery would fork the mesh.
        match self.down.len() {
            down if self.running > down => {
                "most voters are running: check their peer ports and their logs"
            }
            0 => "start the servers that are down; if they are lost, see `skein recover --help`",
            1 => {
                "start or reconnect it; the reporting server may itself be disconnected, so first \
                 run `skein status` on another machine; if the server that is down is gone for \
                 good, see `skein recover --help`"
            }
            _ => {
                "start or reconnect them; the reporting server may itself be disconnected, so first \
                 run `skein status` on another machine; if they are gone for good, see \
                 `skein recover --help`"
            }
        }
    }

    /// A recovery beside servers that still run would split the mesh.
    fn cut_off_remedy(&self) -> &'static str {
        if self.is_quorum_elsewhere {
            "use another server, because they have a quorum, and repair the network between the servers"
        } else if !self.without_log.is_empty() {
            "repair the network between the servers, and restart no server without a log"
        } else if !self.down.is_empty() {
            "repair the network between the servers, and start those that are down"
        } else {
            NETWORK_REMEDY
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
        if self.is_removed {
            return write!(f, "{} was removed from the mesh", self.reporter);
        }
        let down = clause(&self.down, "is down", "are down");
        let lost = clause(
            &self.without_log,
            "has lost its log",
            "have lost their logs",
        );
        let cut_off = list(&self.cut_off).map(|names| {
            let verb = if self.cut_off.len() == 1 { "is" } else { "are" };
            format!(
                "{} is cut off from {names}, which {verb} running",
                self.reporter
            )
        });
        let causes = Vec::from_iter([down, lost, cut_off].into_iter().flatten());
        if causes.is_empty() {
            return write!(f, "no quorum");
        }
        write!(f, "no quorum: {}", causes.join(", and "))
    }
}

fn clause(names: &[String], singular: &str, plural: &str) -> Option<String> {
    let predicate = if names.len() == 1 { singular } else { plural };
    Some(format!("{} {predicate}", list(names)?))
}

fn list(names: &[String]) -> Option<String> {
    match names {
        [] => None,
        [only] => Some(only.clone()),
        [others @ .., last] => Some(format!("{} and {last}", others.join(", "))),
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
    fn a_voter_that_is_cut_off_is_not_down_and_rules_out_a_recovery() {
        for (down, lost, has_quorum, remedy) in [
            (1, 0, false, "gossip ports"),
            (1, 0, true, "use another server"),
            (3, 0, false, "start those that are down"),
            (2, 1, false, "restart no server without a log"),
        ] {
            let mut loss = with_lost_logs(5, down, lost);
            let lacked_majority = loss.lacks_majority();
            loss.mark_cut_off("m5", "m4", true);
            assert!(!loss.has_cut_off_voters(), "m4 was not taken for down");
            loss.mark_cut_off("m5", "m1", has_quorum);
            let notice = loss.notice();
            assert!(
                notice.contains("m5 is cut off from m1, which is running"),
                "{notice}"
            );
            assert!(
                notice.contains(remedy) && !notice.contains("recover"),
                "{notice}"
            );
            assert_eq!(loss.lacks_majority(), lacked_majority);
        }
    }

    #[test]
    fn a_minority_suggests_a_check_from_another_machine_before_a_recovery() {
        for (voters, down) in [(2, 1), (3, 2), (5, 3), (5, 4)] {
            let remedy = loss(voters, down).remedy();
            let (before, _) = remedy.split_once("skein recover").unwrap();
            assert!(before.starts_with("start or reconnect"), "{remedy}");
            assert!(before.contains("on another machine"), "{remedy}");
        }
    }

    #[test]
    fn a_removed_server_blames_no_voter_and_suggests_no_recovery() {
        let mut loss = QuorumLoss::of_removed("m3");
        loss.mark_cut_off("m3", "m1", true);
        assert!(loss.lacks_majority() && !loss.has_cut_off_voters());
        assert_eq!(loss.to_string(), "m3 was removed from the mesh");
        assert!(!loss.notice().contains("recover"));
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
