//! Judges histories: each checker takes what clients saw and says whether the promises were kept.
//!
//! Owns the rules and the form of a verdict. Never talks to a node and reads no clock.

pub(crate) mod append;
pub(crate) mod config;
pub(crate) mod lease;
pub(crate) mod linearizable;
pub(crate) mod local_reads;
pub(crate) mod revisions;
pub(crate) mod set;
pub(crate) mod watch;

use std::collections::BTreeSet;
use std::fmt::{Debug, Display, Formatter};

use crate::history::{Call, Completion};

/// A promise that was broken, with what shows it.
///
/// A checker that gave up answers with one too, for that is no pass: see [`Self::is_undecided`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Anomaly {
    /// The broken promise, in one line.
    pub(crate) summary: String,
    /// The calls and states that show it, one a line.
    pub(crate) evidence: Vec<String>,
}

/// How a verdict begins that is none.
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

    /// Whether the checker gave up: the history may be good or bad.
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

/// Whoever was named must have been seen after all was over: what was lost without a last look would not show.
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
            let cause = format!("nobody could look at {key:?} and {others} others in the end");
            Err(Anomaly::undecided(&cause))
        }
    }
}

/// One call as a line of evidence.
fn describe<I: Debug, O: Debug>(call: &Call<I, O>) -> String {
    let Call {
        process,
        invoked,
        input,
        completion: end,
    } = call;
    match end {
        Completion::Ok { at, output } => {
            format!("process {process}, {invoked:.6?} to {at:.6?}: {input:?} gave {output:?}")
        }
        Completion::Fail { at } => {
            format!("process {process}, {invoked:.6?} to {at:.6?}: {input:?} was refused")
        }
        Completion::Unknown => {
            format!("process {process}, from {invoked:.6?}: {input:?} has an unknown outcome")
        }
    }
}

/// Times of tests, in milliseconds.
#[cfg(test)]
fn ms(time: u64) -> std::time::Duration {
    std::time::Duration::from_millis(time)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_violation_shows_its_evidence_and_giving_up_is_told_apart() {
        let broken = Anomaly::new("lost", ["one".to_owned(), "two".to_owned()]);
        assert_eq!(broken.to_string(), "lost\n    one\n    two");
        assert!(!broken.is_undecided());
        assert!(Anomaly::undecided("too much").is_undecided());
    }

    #[test]
    fn what_nobody_looked_at_in_the_end_leaves_a_history_undecided() {
        assert_eq!(check_final_reads([1, 2, 2], [2, 1, 3]), Ok(()));
        let unseen = check_final_reads([1, 2, 3], [2]).expect_err("no pass");
        assert!(unseen.is_undecided() && unseen.summary.contains("at 1 and 1 others"));
    }
}
