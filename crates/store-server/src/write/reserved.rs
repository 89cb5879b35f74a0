//! Who may write where below `/skein/`.
//!
//! Owns the rules by prefix, for puts, deletes and every branch of a transaction, and which values may
//! be compared. Never reads a resource: that is admission.

use model::{CONFIG_PREFIX, ENDPOINT_PREFIX, RESERVED_PREFIX};
use store_mvcc::{Command, Compare, CompareTarget, DeleteOp, Op, PutOp, RangeEnd, TxnOp};

use crate::alarms;
use crate::write::admission::AdmissionError;

/// How a command gets to the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Route {
    /// At once, beside others.
    Direct,
    /// Admitted, one after the other.
    Admission,
}

/// Sorts a command by the keys that it could write.
pub(crate) fn route(command: &Command) -> Result<Route, AdmissionError> {
    check_compares(command)?;
    // A downgrade is held against the config, and no change of it may come in between.
    if matches!(command, Command::SetClusterVersion(op) if op.downgrade) {
        return Ok(Route::Admission);
    }
    if !command.writes_below(RESERVED_PREFIX.as_bytes()) || alarms::is_change(command) {
        return Ok(Route::Direct);
    }
    match command {
        Command::Put(put) => check_put(put)?,
        Command::Delete(delete) => check_delete(delete)?,
        Command::Txn(txn) => check_txn(txn)?,
        // These name no key.
        _ => {}
    }
    Ok(Route::Admission)
}

/// Refuses to compare the value of a Secret: compares go into the log as they came, so one with a
/// private key in PEM would be there for good, whatever else the transaction does.
pub(crate) fn check_compares(command: &Command) -> Result<(), AdmissionError> {
    match command {
        Command::Txn(txn) => check_compares_of(txn),
        _ => Ok(()),
    }
}

fn check_compares_of(txn: &TxnOp) -> Result<(), AdmissionError> {
    if let Some(compare) = txn
        .compares
        .iter()
        .find(|compare| may_contain_private_key(compare))
    {
        return Err(reject(
            compare.range.start(),
            "the value of a Secret cannot be compared; compare `mod_revision`",
        ));
    }
    let ops = txn.success.iter().chain(&txn.failure);
    ops.filter_map(|op| match op {
        Op::Txn(txn) => Some(txn),
        _ => None,
    })
    .try_for_each(|txn| check_compares_of(txn))
}

/// Whether a compare could hold a private key: any with a Secret's value, and any with a range of config
/// that has one in its own.
fn may_contain_private_key(compare: &Compare) -> bool {
    let CompareTarget::Value(value) = &compare.target else {
        return false;
    };
    let (range, config) = (&compare.range, CONFIG_PREFIX.as_bytes());
    match range.end() {
        RangeEnd::Only => {
            let path = range.start().strip_prefix(config);
            let kind = path.and_then(|path| path.split(|byte| *byte == b'/').nth(1));
            kind == Some(b"Secret")
        }
        RangeEnd::Before(_) | RangeEnd::Unbounded => {
            range.intersects_prefix(config) && contains(value, b"PRIVATE KEY")
        }
    }
}

fn contains(text: &[u8], needle: &[u8]) -> bool {
    text.windows(needle.len()).any(|at| at == needle)
}

fn check_txn(txn: &TxnOp) -> Result<(), AdmissionError> {
    txn.success
        .iter()
        .chain(&txn.failure)
        .try_for_each(|op| match op {
            Op::Range(_) => Ok(()),
            Op::Put(put) => check_put(put),
            Op::Delete(delete) => check_delete(delete),
            Op::Txn(txn) => check_txn(txn),
        })
}

fn check_put(put: &PutOp) -> Result<(), AdmissionError> {
    let below = |prefix: &str| put.key.starts_with(prefix.as_bytes());
    if below(CONFIG_PREFIX) && put.lease != 0 {
        return Err(reject(
            &put.key,
            "a config key cannot have a lease; put it without one",
        ));
    }
    if below(RESERVED_PREFIX) && !below(CONFIG_PREFIX) && !below(ENDPOINT_PREFIX) {
        return Err(reject(
            &put.key,
            "keys below /skein/ belong to Skein; use another prefix",
        ));
    }
    Ok(())
}

/// A delete that reaches config or endpoints, from however far, is for admission to judge.
fn check_delete(delete: &DeleteOp) -> Result<(), AdmissionError> {
    let meets = |prefix: &str| delete.range.intersects_prefix(prefix.as_bytes());
    if meets(RESERVED_PREFIX) && !meets(CONFIG_PREFIX) && !meets(ENDPOINT_PREFIX) {
        let remedy = "keys below /skein/ belong to Skein; leave them out of the range";
        return Err(reject(delete.range.start(), remedy));
    }
    Ok(())
}

fn reject(key: &[u8], reason: &str) -> AdmissionError {
    AdmissionError {
        message: format!("{}: key: {reason}", String::from_utf8_lossy(key)),
    }
}

#[cfg(test)]
mod tests {
    use store_mvcc::{CompareResult, KeyRange};

    use super::*;

    fn put(key: &'static str) -> PutOp {
        PutOp::new(key, "v")
    }

    fn delete(key: &'static str, end: &'static str) -> DeleteOp {
        DeleteOp::new(KeyRange::from_etcd(key.into(), end.into()))
    }

    fn route_put(op: PutOp) -> Result<Route, AdmissionError> {
        route(&Command::Put(op))
    }

    #[test]
    fn puts_go_by_their_prefix() {
        assert_eq!(route_put(put("a")), Ok(Route::Direct));
        assert_eq!(route_put(put("/skein")), Ok(Route::Direct));
        assert_eq!(
            route_put(put("/skein/config/default/Cluster/web")),
            Ok(Route::Admission)
        );
        assert_eq!(
            route_put(put("/skein/endpoints/default/web/1")),
            Ok(Route::Admission)
        );
        for key in [
            "/skein/",
            "/skein/secret",
            "/skein/config",
            "/skein/configs/x",
        ] {
            let refusal = route_put(put(key)).unwrap_err().message;
            assert!(
                refusal.contains(key) && refusal.contains("another prefix"),
                "{refusal}"
            );
        }
    }

    #[test]
    fn a_config_key_has_no_lease() {
        let leased = PutOp {
            lease: 7,
            ..put("/skein/config/default/Cluster/web")
        };
        assert!(route_put(leased).unwrap_err().message.contains("lease"));
        assert_eq!(
            route_put(PutOp {
                lease: 7,
                ..put("/skein/endpoints/a")
            }),
            Ok(Route::Admission)
        );
    }

    #[test]
    fn deletes_go_by_what_they_reach() {
        let route_delete = |key, end| route(&Command::Delete(delete(key, end)));
        assert_eq!(route_delete("a", "b"), Ok(Route::Direct));
        assert_eq!(route_delete("a", "\0"), Ok(Route::Direct));
        assert_eq!(route_delete("\0", "\0"), Ok(Route::Admission));
        assert_eq!(route_delete("/skein/", "/skein0"), Ok(Route::Admission));
        assert_eq!(route_delete("/skein/config/x", ""), Ok(Route::Admission));
        assert!(route_delete("/skein/secret", "").is_err());
        assert!(route_delete("/skein/f", "/skein/g").is_err());
    }

    #[test]
    fn every_branch_counts_however_deep() {
        let hidden = TxnOp {
            failure: vec![Op::Put(put("/skein/secret"))],
            ..TxnOp::default()
        };
        let nested = TxnOp {
            success: vec![Op::Txn(Box::new(hidden))],
            ..TxnOp::default()
        };
        assert!(route(&Command::Txn(nested)).is_err());

        let config = Op::Delete(delete("/skein/config/a", ""));
        let branch = TxnOp {
            failure: vec![config],
            ..TxnOp::default()
        };
        assert_eq!(route(&Command::Txn(branch)), Ok(Route::Admission));
        let free = TxnOp {
            success: vec![Op::Put(put("a"))],
            ..TxnOp::default()
        };
        assert_eq!(route(&Command::Txn(free)), Ok(Route::Direct));
    }

    #[test]
    fn no_value_is_compared_where_a_secret_may_be() {
        let secret = "/skein/config/default/Secret/shop";
        let range = |key: &'static str, end: &'static str| delete(key, end).range;
        let route_compare = |range: KeyRange, target| {
            let txn = TxnOp {
                compares: vec![Compare {
                    range,
                    result: CompareResult::Equal,
                    target,
                }],
                success: vec![Op::Put(put("a"))],
                ..TxnOp::default()
            };
            let nested = TxnOp {
                failure: vec![Op::Txn(Box::new(txn.clone()))],
                ..TxnOp::default()
            };
            let routed = route(&Command::Txn(txn));
            assert_eq!(route(&Command::Txn(nested)), routed);
            routed
        };
        let value = || CompareTarget::Value("-----BEGIN PRIVATE KEY-----".into());
        for range in [
            range(secret, ""),
            range("/skein/", "/skein0"),
            range("/", "\0"),
        ] {
            let refused = route_compare(range, value()).unwrap_err().message;
            assert!(refused.ends_with("compare `mod_revision`"), "{refused}");
            assert!(!refused.contains("PRIVATE"), "{refused}");
        }
        for range in [
            range("/skein/config/default/Cluster/Secret", ""),
            range("a", "\0"),
        ] {
            assert_eq!(route_compare(range, value()), Ok(Route::Direct));
        }
        // Clients of etcd may ask about all keys at once.
        let harmless = route_compare(range("\0", "\0"), CompareTarget::Value("".into()));
        assert_eq!(harmless, Ok(Route::Direct));
        let revision = route_compare(range(secret, ""), CompareTarget::Mod(7));
        assert_eq!(revision, Ok(Route::Direct));
    }
}
