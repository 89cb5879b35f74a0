//! The rules for the keys below `/skein/internal/`, which only Skein itself writes.
//!
//! They hold identities and certificates. Their writes skip admission and the quota, so that a full
//! store can still revoke an identity or renew a certificate. They also pass below the floor of the
//! cluster version, which may rise only after a server's identity has been removed.

use model::INTERNAL_PREFIX;
use store_mvcc::{
    Caller, Command, DeleteOp, HistoryOp, Image, KeyRange, Op, RangeEnd, TxnOp, config_history,
};

use crate::write::admission::AdmissionError;

/// Whether Skein itself sent `command`, and it writes single internal keys and nothing else.
pub(crate) fn is_own_write(caller: &Caller, command: &Command) -> bool {
    let is_internal = |key: &[u8]| key.starts_with(INTERNAL_PREFIX.as_bytes());
    let writes_internal_key = |op: &Op| match op {
        Op::Put(put) => put.lease == 0 && is_internal(&put.key),
        Op::Delete(DeleteOp { range, .. }) => {
            *range.end() == RangeEnd::Only && is_internal(range.start())
        }
        Op::Range(_) | Op::Txn(_) => false,
    };
    *caller == Caller::Internal
        && matches!(command, Command::Txn(txn)
            if txn.failure.is_empty() && txn.success.iter().all(writes_internal_key))
}

/// What makes the compares of `command` skip the config history, if they cover it.
pub(crate) fn hide_history(command: &Command) -> Option<HistoryOp> {
    matches!(command, Command::Txn(txn) if txn.compares_hidden_keys()).then(HistoryOp::default)
}

/// Rejects a client's command if it could delete an internal key that exists. Deletes skip the
/// config history, so it does not count.
pub(crate) fn check_deletes(image: &Image, command: &Command) -> Result<(), AdmissionError> {
    match command {
        Command::Delete(delete) => check_delete(image, delete),
        Command::Txn(txn) => check_txn(image, txn),
        _ => Ok(()),
    }
}

fn check_txn(image: &Image, txn: &TxnOp) -> Result<(), AdmissionError> {
    let mut ops = txn.success.iter().chain(&txn.failure);
    ops.try_for_each(|op| match op {
        Op::Delete(delete) => check_delete(image, delete),
        Op::Txn(nested) => check_txn(image, nested),
        Op::Range(_) | Op::Put(_) => Ok(()),
    })
}

fn check_delete(image: &Image, delete: &DeleteOp) -> Result<(), AdmissionError> {
    if !delete.range.intersects_prefix(INTERNAL_PREFIX.as_bytes()) {
        return Ok(());
    }
    let internal = KeyRange::prefix(INTERNAL_PREFIX);
    if image
        .live(&internal)
        .filter(|kv| !config_history::is_protected(kv.key()))
        .any(|kv| delete.range.contains(kv.key()))
    {
        return Err(AdmissionError::new(format!(
            "{INTERNAL_PREFIX}: key: these keys hold the mesh's identities and certificates; \
             exclude them from the range"
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use store_mvcc::{Machine, Proposal, PutOp};

    use super::*;

    fn txn(success: Vec<Op>) -> Command {
        Command::Txn(TxnOp {
            compares: Vec::new(),
            success,
            failure: Vec::new(),
        })
    }

    fn put(key: &'static str) -> Op {
        Op::Put(PutOp::new(key, "{}"))
    }

    #[test]
    fn only_skein_writes_internal_keys_and_only_those() {
        let internal = txn(vec![put("/skein/internal/a")]);
        assert!(is_own_write(&Caller::Internal, &internal));
        assert!(!is_own_write(&Caller::certified("root"), &internal));
        assert!(!is_own_write(&Caller::Anonymous, &internal));
        let range = Op::Delete(DeleteOp::new(KeyRange::prefix("/skein/internal/")));
        for other in [put("/skein/config/default/Cluster/a"), put("a"), range] {
            let mixed = txn(vec![put("/skein/internal/a"), other]);
            assert!(!is_own_write(&Caller::Internal, &mixed));
        }
    }

    #[test]
    fn a_wide_delete_is_rejected_once_it_would_hit_an_internal_key() {
        let delete = |prefix| DeleteOp::new(KeyRange::prefix(prefix));
        let mut machine = Machine::new();
        let everything = Command::Delete(delete("/"));
        assert_eq!(check_deletes(&machine.image(), &everything), Ok(()));

        let write = Proposal::internal(txn(vec![put("/skein/internal/a")]));
        machine.apply(&write).result.unwrap();
        let image = machine.image();
        assert!(check_deletes(&image, &everything).is_err());
        assert!(check_deletes(&image, &txn(vec![Op::Delete(delete("/skein"))])).is_err());
        let config = Command::Delete(delete("/skein/config/"));
        assert_eq!(check_deletes(&image, &config), Ok(()));
    }
}
