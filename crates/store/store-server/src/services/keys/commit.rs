//! Validates the writes of `Keys.Commit`, and turns them into a transaction.

use bytes::Bytes;
use model::is_application_key;
use store_api::keyspb as pb;
use store_mvcc::{Caller, DeleteOp, Expectation, Image, KeyRange, Op, PutOp, TxnOp, printable};
use store_raft::convert;
use tonic::Status;

use crate::request::response::auth_error;

const KEYS_MAX: usize = 10_000;
const BYTES_MAX: usize = 8 << 20;

/// The write path checks the permission to write.
pub(super) fn prepare(
    image: &Image,
    caller: &Caller,
    request: &pb::CommitRequest,
    write_bytes_max: usize,
) -> Result<(TxnOp, Expectation), Status> {
    check_limits(&request.writes)?;
    // Like a compare, an expectation reveals the state of its keys.
    let check_read = |range: &KeyRange| image.auth().check_read(caller, range).map_err(auth_error);
    if let Some(unchanged) = &request.unchanged {
        check_read(&KeyRange::prefix(unchanged.prefix.clone()))?;
    }
    let mut txn = TxnOp::default();
    for write in &request.writes {
        let range = KeyRange::key(write.key.clone());
        check_read(&range)?;
        check_key(&write.key)?;
        if size(write) > write_bytes_max {
            return Err(Status::invalid_argument(format!(
                "skein: `{}` has more than the {write_bytes_max} bytes that one put may have",
                printable(&write.key)
            )));
        }
        txn.success.push(match &write.value {
            Some(value) => Op::Put(PutOp::new(write.key.clone(), value.clone())),
            None => Op::Delete(DeleteOp::new(range)),
        });
    }
    let expected = Expectation {
        mod_revisions: request.writes.iter().map(|it| it.mod_revision).collect(),
        unchanged: request.unchanged.clone().map(convert::unchanged_from_pb),
        message: None,
    };
    Ok((txn, expected))
}

pub(super) fn check_limits(writes: &[pb::Write]) -> Result<(), Status> {
    let (keys, bytes) = (writes.len(), writes.iter().map(size).sum::<usize>());
    if keys > KEYS_MAX || bytes > BYTES_MAX {
        return Err(Status::failed_precondition(format!(
            "skein: this changes {keys} keys with {bytes} bytes, but one revision holds at most \
             10,000 keys or 8 MiB; change a longer prefix at a time"
        )));
    }
    Ok(())
}

pub(super) fn check_key(key: &[u8]) -> Result<(), Status> {
    if !is_application_key(key) {
        return Err(Status::invalid_argument(format!(
            "skein: `{}` is reserved for Skein; for the config, use `skein config`",
            printable(key)
        )));
    }
    Ok(())
}

fn size(write: &pb::Write) -> usize {
    write.key.len() + write.value.as_ref().map_or(0, Bytes::len)
}
