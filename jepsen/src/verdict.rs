//! What a workload leaves when it has ended: its history, what else was seen, and how to judge both.
//!
//! Owns the count of calls, and the files of all that is judged, which are there before anybody judges it. Judges
//! only when all workloads have ended, since some need what all of them saw.

use std::fmt::Debug;
use std::path::Path;
use std::sync::Arc;

use anyhow::Context;

use crate::checker::Violation;
use crate::client::Ledger;
use crate::edn::evidence::{self, Evidence};
use crate::edn::{self, Edn};
use crate::history::{Call, End};
use crate::timeline::Bar;

/// How calls ended.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    pub(crate) done: usize,
    pub(crate) refused: usize,
    pub(crate) unknown: usize,
}

type Write = dyn Fn(&Path) -> anyhow::Result<()> + Send;
type Judge = dyn FnOnce(&Ledger) -> Verdict + Send;

/// A workload that has ended.
pub(crate) struct Finished {
    write: Box<Write>,
    judge: Box<Judge>,
}

/// Whether a promise was kept.
#[derive(Default)]
pub(crate) struct Verdict {
    pub(crate) name: &'static str,
    /// The calls that it rests on, if it rests on calls of its own.
    pub(crate) counts: Option<Counts>,
    pub(crate) violation: Option<Violation>,
    pub(crate) bars: Vec<Bar>,
}

impl Finished {
    /// A history, what was seen besides, and what judges them.
    pub(crate) fn new<I, O, S>(
        name: &'static str,
        calls: Vec<Call<I, O>>,
        seen: S,
        check: impl FnOnce(&[Call<I, O>], &S, &Ledger) -> Result<(), Violation> + Send + 'static,
    ) -> Self
    where
        I: Edn<O> + Debug + Send + 'static,
        O: Debug + Send + 'static,
        S: Evidence + Send + Sync + 'static,
        Call<I, O>: Sync,
    {
        let all = Arc::new((calls, seen));
        let written = Arc::clone(&all);
        let write = move |folder: &Path| {
            let (calls, seen) = &*written;
            let file = |name: String| folder.join(name).with_extension("edn");
            let done = edn::write(&file(name.to_owned()), calls);
            done.and_then(|()| evidence::write(&file(format!("{name}-seen")), seen))
                .with_context(|| format!("cannot write what {name} saw"))
        };
        let judge = move |ledger: &Ledger| {
            let (calls, seen) = &*all;
            let counts = Counts::of(calls);
            // Who was told nothing has seen nothing broken.
            let silent = || (counts.done == 0).then(|| Violation::undecided("no call succeeded"));
            Verdict {
                name,
                counts: Some(counts),
                violation: check(calls, seen, ledger).err().or_else(silent),
                bars: calls.iter().map(|call| Bar::new(name, call)).collect(),
            }
        };
        Self {
            write: Box::new(write),
            judge: Box::new(judge),
        }
    }

    /// Writes the history into the folder.
    pub(crate) fn write(&self, folder: &Path) -> anyhow::Result<()> {
        (self.write)(folder)
    }

    /// Judges it.
    pub(crate) fn judge(self, ledger: &Ledger) -> Verdict {
        (self.judge)(ledger)
    }
}

impl Counts {
    fn of<I, O>(calls: &[Call<I, O>]) -> Self {
        let mut counts = Self::default();
        for call in calls {
            match call.end {
                End::Done { .. } => counts.done += 1,
                End::Refused { .. } => counts.refused += 1,
                End::Unknown => counts.unknown += 1,
            }
        }
        counts
    }

    pub(crate) fn all(self) -> usize {
        self.done + self.refused + self.unknown
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::checker::linearizable::{Answer, Ask};

    #[test]
    fn a_workload_in_which_no_call_succeeded_is_no_pass() {
        let read = |end| Call::<_, Answer> {
            process: 0,
            invoked: Duration::ZERO,
            input: Ask::Read,
            end,
        };
        let undecided = |calls: Vec<Call<Ask, Answer>>| {
            let finished = Finished::new("register", calls, (), |_, (), _| Ok(()));
            let violation = finished.judge(&Ledger::default()).violation;
            violation.is_some_and(|it| it.is_undecided())
        };
        let refused = read(End::Refused { at: Duration::ZERO });
        assert!(undecided(vec![refused.clone(), read(End::Unknown)]));
        let done = read(End::Done {
            at: Duration::ZERO,
            output: Answer::Found(None),
        });
        assert!(!undecided(vec![refused, done]));
    }
}
