//! Limits how many large JSON documents are rendered or parsed at once.
//!
//! Each takes a thread, and temporary memory that no response budget covers.

use std::sync::Arc;

use rpc::HeldMemory;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::task::JoinSet;
use tonic::Status;

use crate::limits::JSON_OFFLOAD_BYTES;

/// Further ones wait, in order of arrival.
const RENDERINGS_MAX: usize = 2;

/// Clones share the permits.
#[derive(Clone)]
pub(super) struct Renderings(Arc<Semaphore>);

impl Default for Renderings {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(RENDERINGS_MAX)))
    }
}

impl Renderings {
    /// Waits until work on `bytes` may start. Small work needs no permit.
    pub(super) async fn admit(&self, bytes: usize) -> Option<SemaphorePermit<'_>> {
        if bytes < JSON_OFFLOAD_BYTES {
            return None;
        }
        // Boxed, to keep a waiting GET small. The semaphore is never closed.
        Box::pin(self.0.acquire()).await.ok()
    }

    /// Transcodes a message of `bytes`, which counts towards its client while it waits.
    pub(super) async fn transcode<T: Send + 'static>(
        &self,
        bytes: usize,
        work: impl FnOnce() -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        if bytes < JSON_OFFLOAD_BYTES {
            return work();
        }
        let (memory, renderings) = (HeldMemory::charge(bytes), self.clone());
        // A task, because a stream whose client does not read is not polled, and would keep the
        // permit. Dropping the set cancels it.
        let mut task = JoinSet::new();
        task.spawn(async move {
            let _permit = renderings.admit(bytes).await;
            work()
        });
        let done = Box::pin(memory.during(task.join_next())).await;
        let done = done.expect("the set has a task");
        done.map_err(|error| Status::internal(format!("skein: {error}")))?
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn only_large_renderings_wait_for_each_other() {
        let renderings = Renderings::default();
        let admit = |bytes| renderings.admit(bytes).now_or_never();
        let mut running = Vec::from_iter(std::iter::from_fn(|| admit(JSON_OFFLOAD_BYTES)).take(9));
        assert_eq!(running.len(), RENDERINGS_MAX);
        assert!(admit(JSON_OFFLOAD_BYTES - 1).is_some());
        running.pop();
        assert!(admit(JSON_OFFLOAD_BYTES).is_some());
    }
}
