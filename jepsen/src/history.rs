//! The history: every call with its invocation time and completion. Workloads write it and checkers
//! read it.

use std::time::Duration;

/// One call by one client. Times are measured from the start of the run, on one monotonic clock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Call<I, O> {
    /// The calling process. It has one call in flight at a time, and none after an unknown outcome.
    pub(crate) process: u32,
    /// The invocation time. The call took effect no earlier.
    pub(crate) invoked: Duration,
    /// The operation.
    pub(crate) input: I,
    /// The outcome.
    pub(crate) completion: Completion<O>,
}

impl<I, O> Call<I, O> {
    /// Whether the call was invoked after `time` and succeeded.
    pub(crate) fn is_ok_after(&self, time: Duration) -> bool {
        self.invoked > time && matches!(self.completion, Completion::Ok { .. })
    }
}

/// The outcome of a call: Jepsen's `:ok`, `:fail` and `:info`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Completion<O> {
    /// It took effect once, before `at`.
    Ok {
        /// When the response arrived.
        at: Duration,
        /// The result.
        output: O,
    },
    /// It certainly had no effect and never will.
    Fail {
        /// When that was known.
        at: Duration,
    },
    /// It may take effect at any time after its invocation, or never.
    Unknown,
}

impl<O> Completion<O> {
    /// Maps the output of a successful call.
    pub(crate) fn map<T>(self, change: impl FnOnce(O) -> T) -> Completion<T> {
        match self {
            Self::Ok { at, output } => Completion::Ok {
                at,
                output: change(output),
            },
            Self::Fail { at } => Completion::Fail { at },
            Self::Unknown => Completion::Unknown,
        }
    }
}
