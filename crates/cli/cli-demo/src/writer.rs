//! A background writer that puts sequential keys and records which were acknowledged.
//!
//! A write with an unknown outcome is not recorded.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use store_api::etcdserverpb::PutRequest;
use store_client::Client;
use tokio::task::JoinHandle;

/// Prefix of the written keys.
pub(crate) const PREFIX: &str = "demo/writes/";
/// Pause between writes.
const PAUSE: Duration = Duration::from_millis(10);

/// The running writer.
pub(crate) struct Writer {
    acknowledged: Arc<Mutex<Vec<String>>>,
    count: Arc<AtomicUsize>,
    stopping: Arc<AtomicBool>,
    task: JoinHandle<()>,
}

impl Writer {
    /// Starts writing through `client`.
    pub(crate) fn start(client: Client) -> Self {
        let acknowledged = Arc::new(Mutex::new(Vec::new()));
        let count = Arc::new(AtomicUsize::new(0));
        let stopping = Arc::new(AtomicBool::new(false));
        let task = tokio::spawn(write_until(
            client,
            Arc::clone(&acknowledged),
            Arc::clone(&count),
            Arc::clone(&stopping),
        ));
        Self {
            acknowledged,
            count,
            stopping,
            task,
        }
    }

    /// Acknowledged writes so far.
    pub(crate) fn acknowledged(&self) -> usize {
        self.count.load(Ordering::Acquire)
    }

    /// Stops the writer and returns the acknowledged keys.
    pub(crate) async fn stop(self) -> Vec<String> {
        self.stopping.store(true, Ordering::Release);
        // A panic in the task would already have failed a step that waits for writes.
        let _ = self.task.await;
        self.acknowledged.lock().clone()
    }
}

async fn write_until(
    client: Client,
    acknowledged: Arc<Mutex<Vec<String>>>,
    count: Arc<AtomicUsize>,
    stopping: Arc<AtomicBool>,
) {
    let mut number = 0u64;
    while !stopping.load(Ordering::Acquire) {
        number += 1;
        let key = format!("{PREFIX}{number:08}");
        let request = PutRequest {
            key: key.clone().into(),
            value: number.to_string().into(),
            ..PutRequest::default()
        };
        if client.put(request).await.is_ok() {
            acknowledged.lock().push(key);
            count.fetch_add(1, Ordering::Release);
        }
        tokio::time::sleep(PAUSE).await;
    }
}
