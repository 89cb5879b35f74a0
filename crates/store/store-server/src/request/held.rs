//! Charges a client for a large response while it waits for the connection's capacity.

use std::sync::Arc;

use prost::Message;
use rpc::{HeldMemory, RESERVED_BYTES_MIN, Refusable};
use store_api::etcdserverpb as pb;
use store_api::etcdserverpb::response_op::Response as Part;
use store_api::mvccpb::KeyValue;
use store_api::verdict::Proposed;
use tonic::Response;

/// The limit on open calls bounds smaller responses.
const CHARGED_BYTES_MIN: usize = 16 << 10;

/// The response to a read of this many keys, which shares their bytes with the store.
pub(crate) fn read<T: Message>(keys: usize, message: T) -> Response<T> {
    let bytes = keys * size_of::<KeyValue>();
    // Extensions cost an allocation, which the many small responses can do without.
    let is_large = bytes >= RESERVED_BYTES_MIN || message.encoded_len() >= RESERVED_BYTES_MIN;
    let mut response = charged(bytes, message);
    if is_large {
        // Clients treat every transaction as a write.
        response
            .extensions_mut()
            .insert(Refusable(|status| Proposed::No.mark(status)));
    }
    response
}

/// The response to a write, which may be the leader's copy of this many keys.
pub(crate) fn written<T: Message>(keys: usize, message: T) -> Response<T> {
    let bytes = if keys == 0 { 0 } else { message.encoded_len() };
    charged(keys * size_of::<KeyValue>() + bytes, message)
}

pub(crate) fn count_keys(txn: &pb::TxnResponse) -> usize {
    let count = |op: &pb::ResponseOp| match &op.response {
        Some(Part::ResponseRange(range)) => range.kvs.len(),
        Some(Part::ResponsePut(put)) => put.prev_kv.iter().len(),
        Some(Part::ResponseDeleteRange(delete)) => delete.prev_kvs.len(),
        Some(Part::ResponseTxn(inner)) => count_keys(inner),
        None => 0,
    };
    txn.responses.iter().map(count).sum()
}

fn charged<T>(bytes: usize, message: T) -> Response<T> {
    let mut response = Response::new(message);
    if bytes >= CHARGED_BYTES_MIN {
        // The extensions are dropped when the head is sent.
        response
            .extensions_mut()
            .insert(Arc::new(HeldMemory::charge(bytes)));
    }
    response
}
