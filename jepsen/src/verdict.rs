//! A finished workload's history and evidence, and the verdict of its checker.
//!
//! The files are written before checking. Checking waits for all workloads, because some checkers
//! use the combined ledger.

use std::fmt::Debug;
use std::path::Path;
use std::sync::Arc;

use anyhow::Context;

use crate::checker::Anomaly;
use crate::client::Ledger;
use crate::edn::evidence::{self, Evidence};
use crate::edn::{self, Edn};
use crate::history::{Call, Completion};
use crate::timeline::Bar;

/// The number of calls by outcome.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    pub(crate) done: usize,
    pub(crate) refused: usize,
    pub(crate) unknown: usize,
}

type Write = dyn Fn(&Path) -> anyhow::Result<()> + Send;
type Checker = dyn FnOnce(&Ledger) -> Verdict + Send;

/// A finished workload, ready to be saved and checked.
pub(crate) struct WorkloadResult {
    write: Box<Write>,
    checker: Box<Checker>,
}

/// The result of one checker.
#[derive(Default)]
pub(crate) struct Verdict {
    pub(crate) name: &'static str,
    /// The calls that it checked, if it has its own history.
    pub(crate) counts: Option<Counts>,
    pub(crate) anomaly: Option<Anomaly>,
    pub(crate) bars: Vec<Bar>,
}

impl WorkloadResult {
    /// Bundles a history, further evidence, and their checker.
    pub(crate) fn new<I, O, S>(
        name: &'static str,
        calls: Vec<Call<I, O>>,
        seen: S,
        check: impl FnOnce(&[Call<I, O>], &S, &Ledger) -> Result<(), Anomaly> + Send + 'static,
    ) -> Self
    where
        I: Edn<O> + Debug + Send + 'static,
        O: Debug + Send + 'static,
        S: Evidence + Send + Sync + 'static,
        Call<I, O>: Sync,
    {
        let all = Arc::new((calls, seen));
        let written = Arc::clone(&all);
        let write = move |dir: &Path| {
            let (calls, seen) = &*written;
            let file = |name: String| dir.join(name).with_extension("edn");
            let done = edn::write(&file(name.to_owned()), calls);
            done.and_then(|()| evidence::write(&file(format!("{name}-seen")), seen))
                .with_context(|| format!("cannot write the history of {name}"))
        };
        let checker = move |ledger: &Ledger| {
            let (calls, seen) = &*all;
            let counts = Counts::of(calls);
            // A history without successful calls is trivially valid, which proves nothing.
            let silent = || (counts.done == 0).then(|| Anomaly::undecided("no call succeeded"));
            Verdict {
                name,
                counts: Some(counts),
                anomaly: check(calls, seen, ledger).err().or_else(silent),
                bars: calls.iter().map(|call| Bar::new(name, call)).collect(),
            }
        };
        Self {
            write: Box::new(write),
            checker: Box::new(checker),
        }
    }

    /// Writes the history and the evidence into `dir`.
    pub(crate) fn write(&self, dir: &Path) -> anyhow::Result<()> {
        (self.write)(dir)
    }

    /// Runs the checker.
    pub(crate) fn check(self, ledger: &Ledger) -> Verdict {
        (self.checker)(ledger)
    }
}

impl Counts {
    fn of<I, O>(calls: &[Call<I, O>]) -> Self {
        let mut counts = Self::default();
        for call in calls {
            match call.completion {
                Completion::Ok { .. } => counts.done += 1,
                Completion::Fail { .. } => counts.refused += 1,
                Completion::Unknown => counts.unknown += 1,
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
    use crate::checker::linearizable::{RegisterOp, RegisterResult};

    #[test]
    fn a_workload_without_successful_calls_is_undecided() {
        let read = |end| Call::<_, RegisterResult> {
            process: 0,
            invoked: Duration::ZERO,
            input: RegisterOp::Read,
            completion: end,
        };
        let undecided = |calls: Vec<Call<RegisterOp, RegisterResult>>| {
            let finished = WorkloadResult::new("register", calls, (), |_, (), _| Ok(()));
            let anomaly = finished.check(&Ledger::default()).anomaly;
            anomaly.is_some_and(|it| it.is_undecided())
        };
        let refused = read(Completion::Fail { at: Duration::ZERO });
        assert!(undecided(vec![refused.clone(), read(Completion::Unknown)]));
        let done = read(Completion::Ok {
            at: Duration::ZERO,
            output: RegisterResult::Found(None),
        });
        assert!(!undecided(vec![refused, done]));
    }
}
