//! A background writer that puts numbered values and records which were acknowledged.
//!
//! A write that fails, or has an unknown outcome, is repeated with the same key and value.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use store_api::etcdserverpb::{PutRequest, RangeRequest};
use store_api::mvccpb::KeyValue;
use store_client::{Client, prefix_end};
use tokio::task::JoinSet;

/// Prefix of the written keys.
const PREFIX: &str = "demo/writes/";
/// The number of keys in [`Mode::Endless`], and so of the latest writes that each read verifies.
const ENDLESS_KEYS: u64 = 10;

/// How a writer uses its keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    /// Each write has a new key, and the caller verifies them at the end.
    Brief,
    /// A few keys are overwritten in turn, and all are read back after each write. So the writes
    /// from before a failover are verified again after it.
    Endless,
}

/// The outcomes of the writes so far.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct WriteCounts {
    pub(crate) acknowledged: u64,
    /// Acknowledged, but missing from a later linearizable read.
    pub(crate) lost: u64,
    /// Not acknowledged.
    pub(crate) failed: u64,
}

/// The running writer; stops when dropped.
pub(crate) struct Writer {
    ledger: Arc<Mutex<Ledger>>,
    _task: JoinSet<()>,
}

impl Writer {
    /// Starts writing through `client`.
    pub(crate) fn start(client: Client, mode: Mode) -> Self {
        let ledger = Arc::default();
        let mut task = JoinSet::new();
        task.spawn(write_forever(client, mode, Arc::clone(&ledger)));
        Self {
            ledger,
            _task: task,
        }
    }

    pub(crate) fn counts(&self) -> WriteCounts {
        self.ledger.lock().counts
    }

    /// Stops the writer and returns the acknowledged keys.
    pub(crate) fn stop(self) -> Vec<String> {
        self.ledger.lock().expected.keys().cloned().collect()
    }
}

#[derive(Default)]
struct Ledger {
    counts: WriteCounts,
    /// The last acknowledged value of each key.
    expected: BTreeMap<String, u64>,
}

impl Ledger {
    fn acknowledge(&mut self, key: String, number: u64) {
        self.counts.acknowledged += 1;
        self.expected.insert(key, number);
    }

    /// Counts each acknowledged write that `found` lacks as lost, once.
    fn verify(&mut self, found: &[KeyValue]) {
        self.expected.retain(|key, number| {
            let stored = found.iter().find(|kv| kv.key == key.as_bytes());
            let stored = stored.and_then(|kv| str::from_utf8(&kv.value).ok()?.parse::<u64>().ok());
            // A later write may have been applied without an acknowledgement.
            let is_found = stored.is_some_and(|stored| stored >= *number);
            self.counts.lost += u64::from(!is_found);
            is_found
        });
    }
}

async fn write_forever(client: Client, mode: Mode, ledger: Arc<Mutex<Ledger>>) {
    let (keys, pause) = match mode {
        Mode::Brief => (u64::MAX, Duration::from_millis(10)),
        Mode::Endless => (ENDLESS_KEYS, Duration::from_millis(100)),
    };
    let (mut number, mut unverified) = (0, 0);
    loop {
        tokio::time::sleep(pause).await;
        // No key is overwritten before its value has been verified.
        if unverified < keys {
            let key = format!("{PREFIX}{}", number % keys);
            let request = PutRequest {
                key: key.clone().into(),
                value: number.to_string().into(),
                ..PutRequest::default()
            };
            if client.put(request).await.is_err() {
                ledger.lock().counts.failed += 1;
                continue;
            }
            ledger.lock().acknowledge(key, number);
            number += 1;
            unverified += 1;
        }
        if mode == Mode::Endless
            && let Ok(found) = client.range(all_keys()).await
        {
            ledger.lock().verify(&found.kvs);
            unverified = 0;
        }
    }
}

/// A linearizable read of the written keys.
pub(crate) fn all_keys() -> RangeRequest {
    RangeRequest {
        key: PREFIX.into(),
        range_end: prefix_end(PREFIX.as_bytes()),
        ..RangeRequest::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_or_older_value_is_lost_once() {
        let mut ledger = Ledger::default();
        for key in ["same", "newer", "older", "missing"] {
            ledger.acknowledge(key.to_owned(), 20);
        }
        let found = [("same", "20"), ("newer", "30"), ("older", "9")];
        let found = found.map(|(key, value)| KeyValue {
            key: key.into(),
            value: value.into(),
            ..KeyValue::default()
        });
        for _ in 0..2 {
            ledger.verify(&found);
            assert_eq!((ledger.counts.acknowledged, ledger.counts.lost), (4, 2));
        }
        ledger.verify(&[]);
        assert_eq!(ledger.counts.lost, 4);
    }
}
