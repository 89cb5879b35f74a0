//! A register as a store keeps it: a value, and a version that counts its writes since it was made.
//!
//! Owns what reads, writes, deletes and compare-and-sets do to it. Never searches.

use std::collections::HashMap;

use super::{Hint, Model};
use crate::history::{Call, Completion};

/// The model of one key.
#[derive(Debug)]
pub(crate) struct Register;

/// What a register is asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RegisterOp {
    Read,
    Write(u64),
    Delete,
    /// Writes `new` if the value is `expected`; None: if there is no value yet.
    CompareAndSet {
        expected: Option<u64>,
        new: u64,
    },
}

/// What a register answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RegisterResult {
    /// To a read or a delete: value and version that were there, if any.
    Found(Option<(u64, i64)>),
    /// Written; with the new version if the answer told it.
    Written(Option<i64>),
    /// Not written, because the value was not the expected one.
    Mismatch,
}

impl RegisterOp {
    pub(super) fn writes(self) -> Option<u64> {
        match self {
            Self::Read | Self::Delete => None,
            Self::Write(new) | Self::CompareAndSet { new, .. } => Some(new),
        }
    }
}

impl Model for Register {
    type Input = RegisterOp;
    type Output = RegisterResult;
    type State = Option<(u64, i64)>;

    fn step(
        state: &Self::State,
        input: &RegisterOp,
        output: Option<&RegisterResult>,
    ) -> Option<Self::State> {
        let version = state.map_or(0, |(_, version)| version);
        let next = match *input {
            RegisterOp::Delete => None,
            RegisterOp::CompareAndSet { expected, .. }
                if expected != state.map(|(value, _)| value) =>
            {
                *state
            }
            _ => input
                .writes()
                .map_or(*state, |new| Some((new, version + 1))),
        };
        let fits = match output {
            None => true,
            Some(RegisterResult::Found(found)) => found == state,
            Some(RegisterResult::Written(reported)) => {
                next != *state && reported.is_none_or(|reported| reported == version + 1)
            }
            Some(RegisterResult::Mismatch) => next == *state,
        };
        fits.then_some(next)
    }

    /// A compare-and-set changes something only after the call that wrote what it expects.
    fn causes(calls: &[Call<RegisterOp, RegisterResult>]) -> Vec<Option<usize>> {
        let values = Values::of(calls);
        let cause = |call: &Call<RegisterOp, RegisterResult>| match call.input {
            RegisterOp::CompareAndSet { expected, .. } => values.writer(expected?),
            _ => None,
        };
        calls.iter().map(cause).collect()
    }

    /// A value that one call alone wrote, and that others saw, has its version from there. Values that
    /// nobody saw or expected are all the same.
    fn hints(calls: &[Call<RegisterOp, RegisterResult>]) -> Vec<Hint<RegisterResult>> {
        let values = Values::of(calls);
        let mut alike = HashMap::new();
        let hint = |(index, call): (usize, &Call<RegisterOp, RegisterResult>)| {
            let (condition, new) = match (call.input, &call.completion) {
                (RegisterOp::Read, _) => return Hint::ReadOnly,
                (RegisterOp::Delete, Completion::Unknown) => {
                    return Hint::EquivalentTo(*alike.entry(None).or_insert(index));
                }
                (RegisterOp::Delete, Completion::Ok { output, .. })
                    if *output == RegisterResult::Found(None) =>
                {
                    return Hint::ReadOnly;
                }
                (RegisterOp::Delete, _) => return Hint::None,
                (_, Completion::Ok { output, .. }) if *output == RegisterResult::Mismatch => {
                    return Hint::ReadOnly;
                }
                (RegisterOp::Write(new), _) => (None, new),
                (RegisterOp::CompareAndSet { expected, new }, _) => (Some(expected), new),
            };
            match (&call.completion, values.version(new)) {
                (
                    Completion::Unknown
                    | Completion::Ok {
                        output: RegisterResult::Written(None),
                        ..
                    },
                    Some(version),
                ) => Hint::Output(RegisterResult::Written(Some(version))),
                (Completion::Unknown, None) => {
                    let seen = values.seen.contains_key(&new).then_some(new);
                    Hint::EquivalentTo(*alike.entry(Some((condition, seen))).or_insert(index))
                }
                _ => Hint::None,
            }
        };
        calls.iter().enumerate().map(hint).collect()
    }
}

/// What a whole history tells of the values in it.
#[derive(Default)]
struct Values {
    /// The calls that may have written each.
    writers: HashMap<u64, Vec<usize>>,
    /// Values that a read saw, with their versions, or that a compare-and-set expected.
    seen: HashMap<u64, Option<i64>>,
}

impl Values {
    fn of(calls: &[Call<RegisterOp, RegisterResult>]) -> Self {
        let mut values = Self::default();
        for (index, call) in calls.iter().enumerate() {
            if let Some(new) = call.input.writes() {
                values.writers.entry(new).or_default().push(index);
            }
            if let RegisterOp::CompareAndSet {
                expected: Some(value),
                ..
            } = call.input
            {
                values.seen.entry(value).or_default();
            }
            if let Completion::Ok {
                output: RegisterResult::Found(Some((value, version))),
                ..
            } = call.completion
            {
                values.seen.insert(value, Some(version));
            }
        }
        values
    }

    /// The one call that may have written a value, if there is one alone.
    fn writer(&self, value: u64) -> Option<usize> {
        match self.writers.get(&value)?[..] {
            [writer] => Some(writer),
            _ => None,
        }
    }

    /// The version that a value had, if it cannot have had two.
    fn version(&self, value: u64) -> Option<i64> {
        self.writer(value)?;
        *self.seen.get(&value)?
    }
}
