//! A register as a store keeps it: a value, and a version that counts its writes since it was made.
//!
//! Owns what reads, writes, deletes and compare-and-sets do to it. Never searches.

use std::collections::HashMap;

use super::{Hindsight, Model};
use crate::history::{Call, End};

/// The model of one key.
#[derive(Debug)]
pub(crate) struct Register;

/// What a register is asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ask {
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
pub(crate) enum Answer {
    /// To a read or a delete: value and version that were there, if any.
    Found(Option<(u64, i64)>),
    /// Written; with the new version if the answer told it.
    Written(Option<i64>),
    /// Not written, because the value was not the expected one.
    Differed,
}

impl Ask {
    pub(super) fn writes(self) -> Option<u64> {
        match self {
            Self::Read | Self::Delete => None,
            Self::Write(new) | Self::CompareAndSet { new, .. } => Some(new),
        }
    }
}

impl Model for Register {
    type Input = Ask;
    type Output = Answer;
    type State = Option<(u64, i64)>;

    fn step(state: &Self::State, input: &Ask, output: Option<&Answer>) -> Option<Self::State> {
        let version = state.map_or(0, |(_, version)| version);
        let next = match *input {
            Ask::Delete => None,
            Ask::CompareAndSet { expected, .. } if expected != state.map(|(value, _)| value) => {
                *state
            }
            _ => input
                .writes()
                .map_or(*state, |new| Some((new, version + 1))),
        };
        let fits = match output {
            None => true,
            Some(Answer::Found(found)) => found == state,
            Some(Answer::Written(told)) => {
                next != *state && told.is_none_or(|told| told == version + 1)
            }
            Some(Answer::Differed) => next == *state,
        };
        fits.then_some(next)
    }

    /// A compare-and-set changes something only after the call that wrote what it expects.
    fn causes(calls: &[Call<Ask, Answer>]) -> Vec<Option<usize>> {
        let values = Values::of(calls);
        let cause = |call: &Call<Ask, Answer>| match call.input {
            Ask::CompareAndSet { expected, .. } => values.writer(expected?),
            _ => None,
        };
        calls.iter().map(cause).collect()
    }

    /// A value that one call alone wrote, and that others saw, has its version from there. Values that
    /// nobody saw or expected are all the same.
    fn hindsight(calls: &[Call<Ask, Answer>]) -> Vec<Hindsight<Answer>> {
        let values = Values::of(calls);
        let mut alike = HashMap::new();
        let hint = |(index, call): (usize, &Call<Ask, Answer>)| {
            let (condition, new) = match (call.input, &call.end) {
                (Ask::Read, _) => return Hindsight::Idle,
                (Ask::Delete, End::Unknown) => {
                    return Hindsight::Like(*alike.entry(None).or_insert(index));
                }
                (Ask::Delete, End::Done { output, .. }) if *output == Answer::Found(None) => {
                    return Hindsight::Idle;
                }
                (Ask::Delete, _) => return Hindsight::Nothing,
                (_, End::Done { output, .. }) if *output == Answer::Differed => {
                    return Hindsight::Idle;
                }
                (Ask::Write(new), _) => (None, new),
                (Ask::CompareAndSet { expected, new }, _) => (Some(expected), new),
            };
            match (&call.end, values.version(new)) {
                (
                    End::Unknown
                    | End::Done {
                        output: Answer::Written(None),
                        ..
                    },
                    Some(version),
                ) => Hindsight::Output(Answer::Written(Some(version))),
                (End::Unknown, None) => {
                    let seen = values.seen.contains_key(&new).then_some(new);
                    Hindsight::Like(*alike.entry(Some((condition, seen))).or_insert(index))
                }
                _ => Hindsight::Nothing,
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
    fn of(calls: &[Call<Ask, Answer>]) -> Self {
        let mut values = Self::default();
        for (index, call) in calls.iter().enumerate() {
            if let Some(new) = call.input.writes() {
                values.writers.entry(new).or_default().push(index);
            }
            if let Ask::CompareAndSet {
                expected: Some(value),
                ..
            } = call.input
            {
                values.seen.entry(value).or_default();
            }
            if let End::Done {
                output: Answer::Found(Some((value, version))),
                ..
            } = call.end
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
