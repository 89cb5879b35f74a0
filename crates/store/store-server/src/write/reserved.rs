//! The rules for the reserved keys below `/skein/`.
//!
//! They go by key prefix and apply to puts, deletes, compares and every branch of a transaction.
//! The values are validated by admission.

use model::{CONFIG_PREFIX, ENDPOINT_PREFIX, MODULE_PREFIX, RESERVED_PREFIX, SERVICE_KEYS_PREFIX};
use store_mvcc::{Command, Compare, CompareTarget, DeleteOp, Op, PutOp, RangeEnd, TxnOp};

use crate::alarms;
use crate::write::admission::AdmissionError;

/// The first key after those below [`SERVICE_KEYS_PREFIX`].
const SERVICE_KEYS_END: &[u8] = b"/skein/keys0";

/// The prefixes below `/skein/` that clients can write through admission.
const WRITABLE: [&str; 3] = [CONFIG_PREFIX, ENDPOINT_PREFIX, MODULE_PREFIX];

/// The path of a command to the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Route {
    /// Proposed immediately, concurrently with other commands.
    Direct,
    /// Validated first, one at a time, in the admission queue.
    Admission,
}

/// Checks the keys that a command could write, and selects its path.
pub(crate) fn route(command: &Command) -> Result<Route, AdmissionError> {
    check_compares(command)?;
    // A downgrade is validated against the config, which must not change in between.
    if matches!(command, Command::SetClusterVersion(op) if op.downgrade) {
        return Ok(Route::Admission);
    }
    if !writes_reserved(command) || alarms::is_change(command) {
        return Ok(Route::Direct);
    }
    match command {
        Command::Put(put) => check_put(put)?,
        Command::Delete(delete) => check_delete(delete)?,
        Command::Txn(txn) => check_txn(txn)?,
        // The other commands have no keys.
        _ => {}
    }
    Ok(Route::Admission)
}

/// Whether a command could write below `/skein/`, other than to the keys of services.
fn writes_reserved(command: &Command) -> bool {
    match command {
        Command::Put(put) => puts_reserved(put),
        Command::Delete(delete) => deletes_reserved(delete),
        Command::Txn(txn) => txn_writes_reserved(txn),
        _ => command.writes_below(RESERVED_PREFIX.as_bytes()),
    }
}

fn txn_writes_reserved(txn: &TxnOp) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match op {
        Op::Range(_) => false,
        Op::Put(put) => puts_reserved(put),
        Op::Delete(delete) => deletes_reserved(delete),
        Op::Txn(txn) => txn_writes_reserved(txn),
    })
}

fn puts_reserved(put: &PutOp) -> bool {
    put.key.starts_with(RESERVED_PREFIX.as_bytes())
        && !put.key.starts_with(SERVICE_KEYS_PREFIX.as_bytes())
}

fn deletes_reserved(DeleteOp { range, .. }: &DeleteOp) -> bool {
    let ends_within = match range.end() {
        RangeEnd::Only => true,
        RangeEnd::Before(end) => &end[..] <= SERVICE_KEYS_END,
        RangeEnd::Unbounded => false,
    };
    let is_of_services = ends_within && range.start().starts_with(SERVICE_KEYS_PREFIX.as_bytes());
    range.intersects_prefix(RESERVED_PREFIX.as_bytes()) && !is_of_services
}

/// Rejects a compare with the value of a Secret. Compares are logged verbatim, so a PEM private key
/// in one would stay in the log, whatever the transaction does.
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

/// Whether a compare could contain a private key: it compares the value of a Secret, or compares a
/// range that includes config with a value that looks like a private key.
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
    if below(RESERVED_PREFIX) && !WRITABLE.into_iter().any(below) {
        return Err(reject(
            &put.key,
            "keys below /skein/ are reserved; use another prefix",
        ));
    }
    Ok(())
}

/// A delete whose range includes any config, endpoints or modules is left to admission.
fn check_delete(delete: &DeleteOp) -> Result<(), AdmissionError> {
    let meets = |prefix: &str| delete.range.intersects_prefix(prefix.as_bytes());
    if meets(RESERVED_PREFIX) && !WRITABLE.into_iter().any(meets) {
        let remedy = "keys below /skein/ are reserved; exclude them from the range";
        return Err(reject(delete.range.start(), remedy));
    }
    Ok(())
}

fn reject(key: &[u8], reason: &str) -> AdmissionError {
    AdmissionError::new(format!("{}: key: {reason}", String::from_utf8_lossy(key)))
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
    fn routes_puts_by_prefix() {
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
            let error = route_put(put(key)).unwrap_err().message;
            assert!(
                error.contains(key) && error.contains("another prefix"),
                "{error}"
            );
        }
    }

    #[test]
    fn a_config_key_cannot_have_a_lease() {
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
    fn routes_deletes_by_their_range() {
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
    fn checks_every_branch_of_nested_transactions() {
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
    fn rejects_value_compares_that_could_expose_a_secret() {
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
        // etcd clients may compare all keys at once.
        let harmless = route_compare(range("\0", "\0"), CompareTarget::Value("".into()));
        assert_eq!(harmless, Ok(Route::Direct));
        let revision = route_compare(range(secret, ""), CompareTarget::Mod(7));
        assert_eq!(revision, Ok(Route::Direct));
    }
}
