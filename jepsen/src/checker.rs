//! The checkers: each takes a history and reports an anomaly if a guarantee was violated.
//!
//! Checkers do no I/O and read no clock.

pub(crate) mod append;
pub(crate) mod config;
pub(crate) mod counter;
pub(crate) mod lease;
pub(crate) mod linearizable;
pub(crate) mod local_reads;
pub(crate) mod revisions;
pub(crate) mod rollout;
pub(crate) mod set;
pub(crate) mod tolerance;
pub(crate) mod watch;

use std::collections::BTreeSet;
use std::fmt::{Debug, Display, Formatter};

use crate::history::{Call, Completion};

/// A violated guarantee, with its evidence.
///
/// A checker that gives up also returns one, since that is not a pass: see [`Self::is_undecided`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Anomaly {
    /// A one-line description.
    pub(crate) summary: String,
    /// The calls and states that demonstrate it, one per line.
    pub(crate) evidence: Vec<String>,
}

/// The prefix of the summary when the checker gave up.
const UNDECIDED: &str = "undecided: ";

impl Anomaly {
    fn new(summary: impl Into<String>, evidence: impl IntoIterator<Item = String>) -> Self {
        Self {
            summary: summary.into(),
            evidence: evidence.into_iter().collect(),
        }
    }

    pub(crate) fn undecided(cause: &str) -> Self {
        Self::new(format!("{UNDECIDED}{cause}"), [])
    }

    /// Whether the checker gave up, so the history may be valid or invalid.
    pub(crate) fn is_undecided(&self) -> bool {
        self.summary.starts_with(UNDECIDED)
    }
}

impl Display for Anomaly {
    fn fmt(&self, f: &mut Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.summary)?;
        self.evidence
            .iter()
            .try_for_each(|line| write!(f, "\n    {line}"))
    }
}

/// Requires a final read of every key in `named`. Without one, a lost write could go unnoticed.
pub(crate) fn check_final_reads<K: Ord + Debug>(
    named: impl IntoIterator<Item = K>,
    seen: impl IntoIterator<Item = K>,
) -> Result<(), Anomaly> {
    let mut unseen: BTreeSet<K> = named.into_iter().collect();
    for key in seen {
        unseen.remove(&key);
    }
    match unseen.first() {
        None => Ok(()),
        Some(key) => {
            let others = unseen.len() - 1;
            let cause = format!("no final read succeeded for {key:?} and {others} others");
            Err(Anomaly::undecided(&cause))
        }
    }
}

/// Formats a call as one line of evidence.
fn describe<I: Debug, O: Debug>(call: &Call<I, O>) -> String {
    let Call {
        process,
        invoked,
        input,
        completion: end,
    } = call;
    match end {
        Completion::Ok { at, output } => {
            format!("process {process}, {invoked:.6?} to {at:.6?}: {input:?} returned {output:?}")
        }
        Completion::Fail { at } => {
            format!("process {process}, {invoked:.6?} to {at:.6?}: {input:?} was refused")
        }
        Completion::Unknown => {
            format!("process {process}, from {invoked:.6?}: {input:?} has an unknown outcome")
        }
    }
}

/// A time in milliseconds, for tests.
#[cfg(test)]
fn ms(time: u64) -> std::time::Duration {
    std::time::Duration::from_millis(time)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_anomaly_shows_its_evidence_and_differs_from_undecided() {
        let broken = Anomaly::new("lost", ["one".to_owned(), "two".to_owned()]);
        assert_eq!(broken.to_string(), "lost\n    one\n    two");
        assert!(!broken.is_undecided());
        assert!(Anomaly::undecided("too much").is_undecided());
    }

    #[test]
    fn a_missing_final_read_leaves_a_history_undecided() {
        assert_eq!(check_final_reads([1, 2, 2], [2, 1, 3]), Ok(()));
        let unseen = check_final_reads([1, 2, 3], [2]).expect_err("no pass");
        assert!(unseen.is_undecided() && unseen.summary.contains("for 1 and 1 others"));
    }
}
