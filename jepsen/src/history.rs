//! What clients saw: every call with when it began, when it ended and how.
//!
//! Owns the record that workloads write and checkers read. Never judges it.

use std::time::Duration;

/// One call of one client. Times count from the start of the run, by one monotonic clock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Call<I, O> {
    /// Who called. A process has one call at a time, and none after one whose fate is unknown.
    pub(crate) process: u32,
    /// When the call began: it took effect no earlier.
    pub(crate) invoked: Duration,
    /// What was asked.
    pub(crate) input: I,
    /// What became of it.
    pub(crate) completion: Completion<O>,
}

impl<I, O> Call<I, O> {
    /// Whether it began after that, and was answered.
    pub(crate) fn is_ok_after(&self, time: Duration) -> bool {
        self.invoked > time && matches!(self.completion, Completion::Ok { .. })
    }
}

/// What became of a call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Completion<O> {
    /// It took effect once, before `at`.
    Ok {
        /// When the answer was there.
        at: Duration,
        /// The answer.
        output: O,
    },
    /// It surely had no effect and never will.
    Fail {
        /// When that was known.
        at: Duration,
    },
    /// It took effect at some time after it began, or never.
    Unknown,
}
