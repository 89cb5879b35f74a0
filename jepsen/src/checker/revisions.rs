//! The checker for revision monotonicity across all keys and workloads: a call that starts after
//! another has completed never sees a lower revision.

use std::time::Duration;

use super::Anomaly;

/// A completed call and the revision in its response header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ObservedRevision {
    pub(crate) invoked: Duration,
    pub(crate) ended: Duration,
    pub(crate) revision: i64,
    /// Whether the call created this revision.
    pub(crate) wrote: bool,
}

/// If A completed before B was invoked, B's revision is at least A's, and higher if B wrote. No two
/// writes share a revision.
pub(crate) fn check(calls: &[ObservedRevision]) -> Result<(), Anomaly> {
    let mut writes: Vec<_> = calls.iter().filter(|call| call.wrote).collect();
    writes.sort_by_key(|call| call.revision);
    if let Some(pair) = writes
        .windows(2)
        .find(|pair| pair[0].revision == pair[1].revision)
    {
        return Err(anomaly("two writes share a revision", pair[0], pair[1]));
    }
    let mut invoked: Vec<_> = calls.iter().collect();
    let mut ended = invoked.clone();
    invoked.sort_by_key(|call| call.invoked);
    ended.sort_by_key(|call| call.ended);
    let mut ended = ended.into_iter().peekable();
    let mut newest: Option<&ObservedRevision> = None;
    for call in invoked {
        while let Some(before) = ended.next_if(|before| before.ended < call.invoked) {
            if newest.is_none_or(|newest| newest.revision < before.revision) {
                newest = Some(before);
            }
        }
        match newest {
            Some(newest) if call.revision < newest.revision => {
                return Err(anomaly("the revision went back", newest, call));
            }
            Some(newest) if call.wrote && call.revision == newest.revision => {
                return Err(anomaly(
                    "a write did not create a new revision",
                    newest,
                    call,
                ));
            }
            _ => {}
        }
    }
    Ok(())
}

fn anomaly(summary: &str, first: &ObservedRevision, second: &ObservedRevision) -> Anomaly {
    Anomaly::new(summary, [first, second].map(|call| format!("{call:?}")))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::ms;
    use super::*;

    fn call(invoked: u64, ended: u64, revision: i64, wrote: bool) -> ObservedRevision {
        ObservedRevision {
            invoked: ms(invoked),
            ended: ms(ended),
            revision,
            wrote,
        }
    }

    fn summary(calls: &[ObservedRevision]) -> String {
        check(calls).expect_err("an anomaly").summary
    }

    #[test]
    fn concurrent_calls_may_complete_in_any_order() {
        let calls = [
            call(0, 10, 5, true),
            call(1, 9, 4, true),
            call(10, 12, 5, false),
            call(13, 14, 5, false),
        ];
        assert_eq!(check(&calls), Ok(()));
    }

    #[test]
    fn each_anomaly_is_named() {
        let back = [call(0, 1, 5, true), call(2, 3, 4, false)];
        assert_eq!(summary(&back), "the revision went back");
        let still = [call(0, 1, 5, false), call(2, 3, 5, true)];
        assert_eq!(summary(&still), "a write did not create a new revision");
        let shared = [call(0, 9, 5, true), call(2, 3, 5, true)];
        assert_eq!(summary(&shared), "two writes share a revision");
    }

    proptest! {
        #[test]
        fn agrees_with_comparing_every_pair(
            calls in prop::collection::vec((0..20_u64, 0..6_u64, 0..9_i64, any::<bool>()), 0..7)
        ) {
            let calls: Vec<_> = calls
                .into_iter()
                .map(|(from, long, revision, wrote)| call(from, from + long, revision, wrote))
                .collect();
            let pairs = || {
                let all = || calls.iter().enumerate();
                all().flat_map(move |(i, a)| all().filter(move |(j, _)| i != *j).map(move |(_, b)| (a, b)))
            };
            let bad = pairs().any(|(a, b)| {
                let later = a.ended < b.invoked;
                (later && (b.revision < a.revision || (b.wrote && b.revision == a.revision)))
                    || (a.wrote && b.wrote && a.revision == b.revision)
            });
            prop_assert_eq!(check(&calls).is_err(), bad);
        }
    }
}
