//! Runs long reads and conversions off the runtime thread, so that they do not delay writes,
//! heartbeats and other clients.

use lifecycle::block_in_place;
use store_api::mvccpb::KeyValue;
use store_mvcc::{
    CommandError, Image, RangeOp, RangeResult, SCAN_BUDGET, SharedKeyValue, TxnOp, TxnResult,
};
use store_raft::convert;

/// [`Image::range`], offloaded if it is long.
pub(crate) fn range(image: &Image, op: &RangeOp) -> Result<RangeResult, CommandError> {
    if image.is_expensive(op) {
        block_in_place(|| image.range(op))
    } else {
        image.range(op)
    }
}

/// [`Image::read_txn`], offloaded if it is long.
pub(crate) fn read_txn(image: &Image, txn: &TxnOp) -> Result<TxnResult, CommandError> {
    if image.is_expensive_txn(txn) {
        block_in_place(|| image.read_txn(txn))
    } else {
        image.read_txn(txn)
    }
}

/// [`Image::hash`], which reads every key and is always offloaded.
pub(crate) fn hash(image: &Image, revision: i64) -> u32 {
    block_in_place(|| image.hash(revision))
}

/// Converts key-values to protobuf.
pub(crate) fn key_values(kvs: Vec<SharedKeyValue>) -> Vec<KeyValue> {
    let is_long = kvs.len() > SCAN_BUDGET;
    let to_pb = || {
        let kvs = kvs.into_iter();
        kvs.map(|kv| convert::kv_to_pb(&kv)).collect()
    };
    if is_long {
        block_in_place(to_pb)
    } else {
        to_pb()
    }
}

#[cfg(test)]
mod tests {
    use store_mvcc::{Command, KeyRange, Machine, Op, Proposal, PutOp};

    use super::*;
    use crate::fixture::hands_off_worker;

    fn machine(keys: u32) -> Machine {
        let mut machine = Machine::default();
        for key in 0..keys {
            let put = PutOp::new(format!("k{key:06}"), "v");
            machine.apply(&Proposal::new(Command::Put(put)));
        }
        machine
    }

    #[test]
    fn offloads_long_reads_and_runs_short_ones_inline() {
        let machine = machine(5_000);
        let long = machine.image();
        let all = RangeOp::new(KeyRange::all());
        let found = long.range(&all).unwrap().kvs;
        let txn = TxnOp {
            success: vec![Op::Range(all.clone())],
            ..TxnOp::default()
        };
        let nested = TxnOp {
            success: vec![Op::Txn(Box::new(txn.clone()))],
            ..TxnOp::default()
        };
        let image = long.clone();
        assert!(hands_off_worker(move || assert_eq!(
            range(&image, &all).unwrap().kvs.len(),
            5_000
        )));
        let image = long.clone();
        assert!(hands_off_worker(move || drop(
            read_txn(&image, &txn).unwrap()
        )));
        let image = long.clone();
        assert!(hands_off_worker(move || drop(
            read_txn(&image, &nested).unwrap()
        )));
        assert!(hands_off_worker(move || assert_eq!(
            key_values(found).len(),
            5_000
        )));
        let image = long.clone();
        assert!(hands_off_worker(move || assert_ne!(
            hash(&image, image.revision()),
            0
        )));

        let one = RangeOp::new(KeyRange::key("k000007"));
        let few = RangeOp::new(KeyRange::prefix("k00000"));
        assert!(!hands_off_worker(move || {
            assert_eq!(range(&long, &one).unwrap().kvs.len(), 1);
            assert_eq!(key_values(range(&long, &few).unwrap().kvs).len(), 10);
        }));
    }
}
