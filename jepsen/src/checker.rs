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

use crate::history::{Call, End};

/// A promise that was broken, with what shows it.
///
/// A checker that gave up answers with one too, for that is no pass: see [`Self::is_undecided`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Violation {
    /// The broken promise, in one line.
    pub(crate) what: String,
    /// The calls and states that show it, one a line.
    pub(crate) evidence: Vec<String>,
}

/// How a verdict begins that is none.
const UNDECIDED: &str = "undecided: ";

impl Violation {
    fn new(what: impl Into<String>, evidence: impl IntoIterator<Item = String>) -> Self {
        Self {
            what: what.into(),
            evidence: evidence.into_iter().collect(),
        }
    }

    pub(crate) fn undecided(why: &str) -> Self {
        Self::new(format!("{UNDECIDED}{why}"), [])
    }

    /// Whether the checker gave up: the history may be good or bad.
    pub(crate) fn is_undecided(&self) -> bool {
        self.what.starts_with(UNDECIDED)
    }
}

impl Display for Violation {
    fn fmt(&self, f: &mut Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.what)?;
        self.evidence
            .iter()
            .try_for_each(|line| write!(f, "\n    {line}"))
    }
}

/// Whoever was named must have been seen after all was over: what was lost without a last look would not show.
pub(crate) fn seen_at_last<K: Ord + Debug>(
    named: impl IntoIterator<Item = K>,
    seen: impl IntoIterator<Item = K>,
) -> Result<(), Violation> {
    let mut unseen: BTreeSet<K> = named.into_iter().collect();
    for key in seen {
        unseen.remove(&key);
    }
    match unseen.first() {
        None => Ok(()),
        Some(key) => {
            let others = unseen.len() - 1;
            let why = format!("nobody could look at {key:?} and {others} others in the end");
            Err(Violation::undecided(&why))
        }
    }
}

/// One call as a line of evidence.
fn told<I: Debug, O: Debug>(call: &Call<I, O>) -> String {
    let Call {
        process,
        invoked,
        input,
        end,
    } = call;
    match end {
        End::Done { at, output } => {
            format!("process {process}, {invoked:.6?} to {at:.6?}: {input:?} gave {output:?}")
        }
        End::Refused { at } => {
            format!("process {process}, {invoked:.6?} to {at:.6?}: {input:?} was refused")
        }
        End::Unknown => {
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
        let broken = Violation::new("lost", ["one".to_owned(), "two".to_owned()]);
        assert_eq!(broken.to_string(), "lost\n    one\n    two");
        assert!(!broken.is_undecided());
        assert!(Violation::undecided("too much").is_undecided());
    }

    #[test]
    fn what_nobody_looked_at_in_the_end_leaves_a_history_undecided() {
        assert_eq!(seen_at_last([1, 2, 2], [2, 1, 3]), Ok(()));
        let unseen = seen_at_last([1, 2, 3], [2]).expect_err("no pass");
        assert!(unseen.is_undecided() && unseen.what.contains("at 1 and 1 others"));
    }
}
