//! Leases that hold as long as they were promised, and locks with one holder at a time.
//!
//! Owns both rules, in the clients' times. Never judges how long a lease may outlive its time.

use std::time::Duration;

use super::Anomaly;

/// One lease with a key, as its keeper saw it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LeaseRecord {
    pub(crate) id: i64,
    /// When the grant and each renewal that succeeded were invoked.
    pub(crate) renewed: Vec<Duration>,
    pub(crate) ttl: Duration,
    /// When the first read ended that missed the key.
    pub(crate) seen_missing: Option<Duration>,
    /// When it was asked to be revoked.
    pub(crate) revoked: Option<Duration>,
}

/// One holding of a lock: by the holder's own clock, it ends when its lease may have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LockHold {
    pub(crate) lock: u32,
    pub(crate) from: Duration,
    pub(crate) until: Duration,
    /// The fencing token: the revision that created the holder's key, if that could be read.
    pub(crate) token: Option<i64>,
}

/// No key with a lease was missed before the last renewal's invocation plus the lease's time.
pub(crate) fn check_leases(leases: &[LeaseRecord]) -> Result<(), Anomaly> {
    for lease in leases {
        let (Some(missing), Some(renewed)) = (lease.seen_missing, lease.renewed.iter().max())
        else {
            continue;
        };
        if lease.revoked.is_some_and(|revoked| revoked <= missing) {
            continue;
        }
        let what = if *renewed > missing {
            "a lease was renewed after its key was gone"
        } else if missing < *renewed + lease.ttl {
            "a key was gone before its lease ended"
        } else {
            continue;
        };
        let evidence = format!(
            "lease {}: last renewed {renewed:.3?}, for {:?}; the key was missed {missing:.3?}",
            lease.id, lease.ttl
        );
        return Err(Anomaly::new(what, [evidence]));
    }
    Ok(())
}

/// No two holdings of one lock overlap, and each has a greater token than those before it.
pub(crate) fn check_locks(held: &[LockHold]) -> Result<(), Anomaly> {
    let mut held: Vec<_> = held.iter().collect();
    held.sort_by_key(|held| (held.lock, held.from));
    // Neighbours are enough: if any two overlap, then the first of them and its next do.
    let shared = |pair: &&[&LockHold]| pair[0].lock == pair[1].lock && pair[1].from < pair[0].until;
    if let Some(pair) = held.windows(2).find(shared) {
        return Err(anomaly("a lock had two holders at once", pair));
    }
    held.retain(|held| held.token.is_some());
    let back = |pair: &&[&LockHold]| pair[0].lock == pair[1].lock && pair[1].token <= pair[0].token;
    match held.windows(2).find(back) {
        Some(pair) => Err(anomaly("a later holder has no greater token", pair)),
        None => Ok(()),
    }
}

fn anomaly(what: &str, held: &[&LockHold]) -> Anomaly {
    Anomaly::new(what, held.iter().map(|held| format!("{held:?}")))
}

#[cfg(test)]
mod tests {
    use super::super::ms;
    use super::*;

    fn lease(renewed: &[u64], missing: Option<u64>, revoked: Option<u64>) -> LeaseRecord {
        LeaseRecord {
            id: 7,
            renewed: renewed.iter().map(|&at| ms(at)).collect(),
            ttl: ms(100),
            seen_missing: missing.map(ms),
            revoked: revoked.map(ms),
        }
    }

    #[test]
    fn a_lease_may_end_when_its_time_is_over_or_when_it_is_revoked() {
        let good = [
            lease(&[0, 50], Some(150), None),
            lease(&[0], None, None),
            lease(&[0, 50], Some(60), Some(55)),
        ];
        assert_eq!(check_leases(&good), Ok(()));
    }

    #[test]
    fn a_lease_that_ended_early_is_found() {
        let summary = |lease| check_leases(&[lease]).expect_err("a violation").summary;
        let early = lease(&[0, 50], Some(149), None);
        assert_eq!(summary(early), "a key was gone before its lease ended");
        let revoked_later = lease(&[0], Some(50), Some(60));
        assert_eq!(
            summary(revoked_later),
            "a key was gone before its lease ended"
        );
        let revived = lease(&[0, 200], Some(150), None);
        assert_eq!(
            summary(revived),
            "a lease was renewed after its key was gone"
        );
    }

    #[test]
    fn holders_of_one_lock_follow_each_other() {
        let held = |lock, from, until| LockHold {
            lock,
            from: ms(from),
            until: ms(until),
            token: None,
        };
        let good = [held(1, 10, 20), held(1, 0, 10), held(2, 5, 15)];
        assert_eq!(check_locks(&good), Ok(()));
        let bad = [held(1, 0, 50), held(1, 60, 70), held(1, 49, 52)];
        assert!(check_locks(&bad).is_err());
    }

    #[test]
    fn tokens_of_one_lock_grow() {
        let held = |lock, from, token| LockHold {
            lock,
            from: ms(from),
            until: ms(from + 5),
            token,
        };
        let good = [
            held(1, 0, Some(7)),
            held(1, 10, None),
            held(1, 20, Some(9)),
            held(2, 30, Some(8)),
        ];
        assert_eq!(check_locks(&good), Ok(()));
        let bad = [held(1, 0, Some(7)), held(1, 10, None), held(1, 20, Some(7))];
        let summary = check_locks(&bad).expect_err("a violation").summary;
        assert_eq!(summary, "a later holder has no greater token");
    }
}
