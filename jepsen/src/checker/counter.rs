//! Checks that each successful increment counted once, a failed one never, and any other at most once.

use std::collections::BTreeMap;
use std::fmt::Debug;

use super::{Anomaly, describe};
use crate::history::{Call, Completion};

/// A call's input names a counter that one client increments, and its output is the new count.
pub(crate) fn check<C: Ord + Debug>(calls: &[Call<C, i64>]) -> Result<(), Anomaly> {
    let mut calls = Vec::from_iter(calls);
    calls.sort_by_key(|call| call.invoked);
    let mut bounds = BTreeMap::new();
    for call in calls {
        let (least, most) = bounds.entry(&call.input).or_insert((1, 1));
        match call.completion {
            Completion::Ok { output, .. } if (*least..=*most).contains(&output) => {
                (*least, *most) = (output + 1, *most + 1)
            }
            Completion::Ok { .. } => {
                let summary =
                    format!("an increment was lost or repeated: expected {least} to {most}");
                return Err(Anomaly::new(summary, [describe(call)]));
            }
            Completion::Unknown => *most += 1,
            Completion::Fail { .. } => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn only_an_unknown_outcome_explains_a_skipped_count() {
        let at = Duration::ZERO;
        let call = |symbol| Call {
            process: 0,
            invoked: at,
            input: (),
            completion: match symbol {
                b'?' => Completion::Unknown,
                b'x' => Completion::Fail { at },
                digit => Completion::Ok {
                    at,
                    output: (digit - b'0').into(),
                },
            },
        };
        let is_valid = |history: &str| check(&Vec::from_iter(history.bytes().map(call))).is_ok();
        assert_eq!(["1x2", "1?2", "1?3", "1?24"].map(is_valid), [true; 4]);
        assert_eq!(["13", "11", "1x3", "1?4", "1?35"].map(is_valid), [false; 5]);
    }
}
