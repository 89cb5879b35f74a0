//! The checkers for leases (no early expiry) and locks (mutual exclusion), using the clients'
//! times.
//!
//! How long a lease outlives its TTL is not checked here.

use std::time::Duration;

use super::Anomaly;

/// One lease with an attached key, as its client observed it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LeaseRecord {
    pub(crate) id: i64,
    /// The invocation times of the grant and of each successful renewal.
    pub(crate) renewed: Vec<Duration>,
    pub(crate) ttl: Duration,
    /// When the first read that missed the key completed.
    pub(crate) seen_missing: Option<Duration>,
    /// When its revocation was invoked.
    pub(crate) revoked: Option<Duration>,
}

/// One period of holding a lock. It ends at the release, or when the lease may have expired.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LockHold {
    pub(crate) lock: u32,
    pub(crate) from: Duration,
    pub(crate) until: Duration,
    /// The fencing token: the revision that created the holder's key, if that could be read.
    pub(crate) token: Option<i64>,
}

/// Checks that no key disappeared earlier than its lease's TTL after the last renewal was invoked.
pub(crate) fn check_leases(leases: &[LeaseRecord]) -> Result<(), Anomaly> {
    for lease in leases {
        let (Some(missing), Some(renewed)) = (lease.seen_missing, lease.renewed.iter().max())
        else {
            continue;
        };
        if lease.revoked.is_some_and(|revoked| revoked <= missing) {
            continue;
        }
        let summary = if *renewed > missing {
            "a lease was renewed after its key was gone"
        } else if missing < *renewed + lease.ttl {
            "a key was gone before its lease expired"
        } else {
            continue;
        };
        let evidence = format!(
            "lease {}: last renewed at {renewed:.3?}, TTL {:?}; the key was missing at \
             {missing:.3?}",
            lease.id, lease.ttl
        );
        return Err(Anomaly::new(summary, [evidence]));
    }
    Ok(())
}

/// Checks that no two holds of one lock overlap, and that fencing tokens increase.
pub(crate) fn check_locks(held: &[LockHold]) -> Result<(), Anomaly> {
    let mut held: Vec<_> = held.iter().collect();
    held.sort_by_key(|held| (held.lock, held.from));
    // Comparing neighbours suffices: if any two overlap, so do the first of them and its successor.
    let shared = |pair: &&[&LockHold]| pair[0].lock == pair[1].lock && pair[1].from < pair[0].until;
    if let Some(pair) = held.windows(2).find(shared) {
        return Err(anomaly("a lock had two holders at once", pair));
    }
    held.retain(|held| held.token.is_some());
    let back = |pair: &&[&LockHold]| pair[0].lock == pair[1].lock && pair[1].token <= pair[0].token;
    match held.windows(2).find(back) {
        Some(pair) => Err(anomaly("a fencing token did not increase", pair)),
        None => Ok(()),
    }
}

fn anomaly(summary: &str, held: &[&LockHold]) -> Anomaly {
    Anomaly::new(summary, held.iter().map(|held| format!("{held:?}")))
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
    fn a_lease_may_end_after_its_ttl_or_when_revoked() {
        let good = [
            lease(&[0, 50], Some(150), None),
            lease(&[0], None, None),
            lease(&[0, 50], Some(60), Some(55)),
        ];
        assert_eq!(check_leases(&good), Ok(()));
    }

    #[test]
    fn an_early_expiry_is_detected() {
        let summary = |lease| check_leases(&[lease]).expect_err("an anomaly").summary;
        let early = lease(&[0, 50], Some(149), None);
        assert_eq!(summary(early), "a key was gone before its lease expired");
        let revoked_later = lease(&[0], Some(50), Some(60));
        assert_eq!(
            summary(revoked_later),
            "a key was gone before its lease expired"
        );
        let revived = lease(&[0, 200], Some(150), None);
        assert_eq!(
            summary(revived),
            "a lease was renewed after its key was gone"
        );
    }

    #[test]
    fn holds_of_one_lock_must_not_overlap() {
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
    fn fencing_tokens_must_increase() {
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
        let summary = check_locks(&bad).expect_err("an anomaly").summary;
        assert_eq!(summary, "a fencing token did not increase");
    }
}
