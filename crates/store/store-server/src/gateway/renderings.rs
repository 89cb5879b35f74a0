//! Limits how many large JSON documents are rendered or parsed at once.
//!
//! Each takes a thread, and temporary memory that no response budget covers.

use tokio::sync::{Semaphore, SemaphorePermit};

use crate::limits::JSON_OFFLOAD_BYTES;

/// Further ones wait, in order of arrival.
const RENDERINGS_MAX: usize = 2;

pub(super) struct Renderings(Semaphore);

impl Default for Renderings {
    fn default() -> Self {
        Self(Semaphore::new(RENDERINGS_MAX))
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
