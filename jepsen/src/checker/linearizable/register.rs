//! The model of a versioned register: a value, and the number of writes since its creation.

use std::collections::HashMap;

use super::{Hint, Model};
use crate::history::{Call, Completion};

/// The model of one key.
#[derive(Debug)]
pub(crate) struct Register;

/// An operation on a register.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RegisterOp {
    Read,
    Write(u64),
    Delete,
    /// Writes `new` if the value is `expected`, where `None` means that the key does not exist.
    CompareAndSet {
        expected: Option<u64>,
        new: u64,
    },
}

/// The result of an operation on a register.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RegisterResult {
    /// For a read or a delete: the value and version found, if any.
    Found(Option<(u64, i64)>),
    /// The write succeeded, with the new version if the response included it.
    Written(Option<i64>),
    /// The compare-and-set failed.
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

    /// A compare-and-set can succeed only after the call that wrote its expected value.
    fn causes(calls: &[Call<RegisterOp, RegisterResult>]) -> Vec<Option<usize>> {
        let values = Values::of(calls);
        let cause = |call: &Call<RegisterOp, RegisterResult>| match call.input {
            RegisterOp::CompareAndSet { expected, .. } => values.writer(expected?),
            _ => None,
        };
        calls.iter().map(cause).collect()
    }

    /// A value with a single writer gets its version from the reads that saw it. Values that were
    /// never read or expected are interchangeable.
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

/// What a whole history reveals about each value.
#[derive(Default)]
struct Values {
    /// The calls that may have written each value.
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

    /// The call that wrote a value, if only one can have.
    fn writer(&self, value: u64) -> Option<usize> {
        match self.writers.get(&value)?[..] {
            [writer] => Some(writer),
            _ => None,
        }
    }

    /// The version of a value, if it is unambiguous.
    fn version(&self, value: u64) -> Option<i64> {
        self.writer(value)?;
        *self.seen.get(&value)?
    }
}
