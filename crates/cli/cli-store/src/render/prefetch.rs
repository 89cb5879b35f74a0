//! Reads the keys of the previous render in a few transactions, instead of one round trip for each.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use cli_base::error::CommandError;
use futures_util::future::try_join_all;
use minijinja::Value;
use store_api::etcdserverpb::kv_client::KvClient;
use store_api::etcdserverpb::request_op::Request;
use store_api::etcdserverpb::response_op::Response;
use store_api::etcdserverpb::{RangeRequest, RequestOp, TxnRequest, TxnResponse};
use store_client::Client;
use store_mvcc::TXN_OPS_MAX;

use super::prefix::text;

/// A larger response fails, and its keys are then read one by one.
const RESPONSE_BYTES_MAX: usize = 32 << 20;

/// Keys at one revision. The template's thread takes them from here without waiting for a task.
#[derive(Default)]
pub(super) struct Prefetched {
    pub(super) revision: Option<i64>,
    /// The total size of the keys and values.
    pub(super) bytes: usize,
    entries: BTreeMap<String, Entry>,
}

struct Entry {
    value: Value,
    is_used: AtomicBool,
}

impl Prefetched {
    pub(super) async fn read(store: &Client, keys: &[String]) -> Result<Self, CommandError> {
        let (mut read, mut batches) = (Self::default(), keys.chunks(TXN_OPS_MAX));
        let Some(first) = batches.next() else {
            return Ok(read);
        };
        let response = read_batch(store, first, None).await?;
        let Some(revision) = response.header.map(|header| header.revision) else {
            return Ok(read);
        };
        let others = batches.map(|batch| read_batch(store, batch, Some(revision)));
        let responses = [response].into_iter().chain(try_join_all(others).await?);
        for (key, op) in keys.iter().zip(responses.flat_map(|it| it.responses)) {
            let Some(Response::ResponseRange(range)) = op.response else {
                continue;
            };
            let kv = range.kvs.first();
            // An error belongs to the call that reads this key, if there still is one.
            if let Ok(value) = kv.map_or(Ok(Value::UNDEFINED), text) {
                read.bytes += kv.map_or(0, |kv| kv.key.len() + kv.value.len());
                let is_used = AtomicBool::new(false);
                read.entries.insert(key.clone(), Entry { value, is_used });
            }
        }
        read.revision = Some(revision);
        Ok(read)
    }

    /// `None` if the key was not read. A key that does not exist is undefined.
    pub(super) fn get(&self, key: &str) -> Option<Value> {
        let entry = self.entries.get(key)?;
        entry.is_used.store(true, Ordering::Relaxed);
        Some(entry.value.clone())
    }

    /// The keys that [`Prefetched::get`] has returned.
    pub(super) fn used(&self) -> impl Iterator<Item = (&String, &Value)> {
        let entries = self.entries.iter();
        let used = entries.filter(|(_, entry)| entry.is_used.load(Ordering::Relaxed));
        used.map(|(key, entry)| (key, &entry.value))
    }
}

async fn read_batch(
    store: &Client,
    keys: &[String],
    revision: Option<i64>,
) -> Result<TxnResponse, CommandError> {
    let read = |key: &String| RequestOp {
        request: Some(Request::RequestRange(RangeRequest {
            key: key.clone().into(),
            revision: revision.unwrap_or(0),
            // A fixed revision is the same on every server that has it.
            serializable: revision.is_some(),
            ..RangeRequest::default()
        })),
    };
    // `Client::txn` would not fail over, because a transaction might write.
    let call = |channel| {
        let request = TxnRequest {
            success: keys.iter().map(read).collect(),
            ..TxnRequest::default()
        };
        let mut client = KvClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
        async move { Ok(client.txn(request).await?.into_inner()) }
    };
    Ok(Box::pin(store.read(call)).await?)
}
