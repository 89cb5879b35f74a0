//! The way from the workers to the exporter: a buffer for each worker, and one bounded queue.

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use proxy_config::compiled::Tracing;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use crate::batch::Batch;
use crate::conventions::{AttemptSpan, RequestSpan};

/// A worker submits its batch when it reaches this size, which is about 350 spans.
const BATCH_BYTES: usize = 256 * 1024;
/// The limits of the queue. Further batches are dropped.
const QUEUE_BYTES_MAX: usize = 16 * 1024 * 1024;
const QUEUE_BATCHES_MAX: usize = 4096;

/// What has become of the sampled spans so far.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SpanCounts {
    /// The collector accepted them.
    pub sent: u64,
    /// The collector rejected them, or could not be reached.
    pub failed: u64,
    /// The queue was full.
    pub dropped: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) sent: AtomicU64,
    pub(crate) failed: AtomicU64,
    pub(crate) dropped: AtomicU64,
}

/// A batch in the queue. It counts against [`QUEUE_BYTES_MAX`] until it is dropped.
#[derive(Debug)]
pub(crate) struct QueuedBatch {
    pub(crate) batch: Batch,
    _bytes: OwnedSemaphorePermit,
}

/// The exporter's end of the queue.
#[derive(Debug)]
pub(crate) struct QueueReceiver {
    pub(crate) batches: mpsc::Receiver<QueuedBatch>,
    pub(crate) counters: Arc<Counters>,
}

/// The queue to the exporter, shared by all workers.
#[derive(Debug, Clone)]
pub struct SpanQueue {
    batches: mpsc::Sender<QueuedBatch>,
    free_bytes: Arc<Semaphore>,
    counters: Arc<Counters>,
}

impl SpanQueue {
    pub(crate) fn open() -> (Self, QueueReceiver) {
        let (sender, batches) = mpsc::channel(QUEUE_BATCHES_MAX);
        let counters = Arc::<Counters>::default();
        let queue = Self {
            batches: sender,
            free_bytes: Arc::new(Semaphore::new(QUEUE_BYTES_MAX)),
            counters: counters.clone(),
        };
        (queue, QueueReceiver { batches, counters })
    }

    /// The totals since the start of the process.
    pub fn counts(&self) -> SpanCounts {
        SpanCounts {
            sent: self.counters.sent.load(Ordering::Relaxed),
            failed: self.counters.failed.load(Ordering::Relaxed),
            dropped: self.counters.dropped.load(Ordering::Relaxed),
        }
    }

    fn submit(&self, batch: Batch) {
        let spans = batch.len() as u64;
        let bytes = u32::try_from(batch.allocated_bytes()).unwrap_or(u32::MAX);
        let permit = self.free_bytes.clone().try_acquire_many_owned(bytes);
        let is_queued =
            permit.is_ok_and(|_bytes| self.batches.try_send(QueuedBatch { batch, _bytes }).is_ok());
        if !is_queued {
            self.counters.dropped.fetch_add(spans, Ordering::Relaxed);
        }
    }
}

/// A worker's finished spans.
#[derive(Debug)]
pub struct SpanBuffer {
    queue: SpanQueue,
    batch: RefCell<Batch>,
}

impl SpanBuffer {
    /// An empty buffer, which allocates nothing before its first span.
    pub fn new(queue: SpanQueue) -> Self {
        Self {
            queue,
            batch: RefCell::default(),
        }
    }

    /// Records the span of a request.
    pub fn record_request(&self, span: &RequestSpan<'_>, settings: &Tracing) {
        self.record(|batch| span.record(settings, batch));
    }

    /// Records the span of an attempt.
    pub fn record_attempt(&self, span: &AttemptSpan<'_>) {
        self.record(|batch| span.record(batch));
    }

    /// Submits the buffered spans to the exporter, and frees the buffer.
    pub fn flush(&self) {
        let batch = self.batch.take();
        if batch.len() > 0 {
            self.queue.submit(batch);
        }
    }

    fn record(&self, add: impl FnOnce(&mut Batch)) {
        let batch = &mut *self.batch.borrow_mut();
        add(batch);
        if batch.bytes() >= BATCH_BYTES {
            let next = Batch::sized_like(batch);
            self.queue.submit(std::mem::replace(batch, next));
        }
    }
}

#[cfg(test)]
mod tests {
    use http_head::HeaderList;

    use super::*;
    use crate::testing::{attempt, exchange};

    #[test]
    fn a_full_queue_drops_and_counts_spans_until_it_is_read() {
        let (queue, mut receiver) = SpanQueue::open();
        let buffer = SpanBuffer::new(queue.clone());
        let (headers, path) = (HeaderList::new(), "/a".repeat(500));
        let mut span = attempt(exchange(&headers));
        span.exchange.path = &path;
        let mut recorded = 0;
        while queue.counts().dropped == 0 {
            buffer.record_attempt(&span);
            recorded += 1;
        }

        let (mut queued, mut bytes) = (0, 0);
        while let Ok(next) = receiver.batches.try_recv() {
            queued += next.batch.len() as u64;
            bytes += next.batch.allocated_bytes();
        }
        assert_eq!(queued + queue.counts().dropped, recorded);
        assert!((QUEUE_BYTES_MAX / 2..=QUEUE_BYTES_MAX).contains(&bytes));

        buffer.record_attempt(&span);
        buffer.flush();
        assert_eq!(receiver.batches.try_recv().unwrap().batch.len(), 1);
        buffer.flush();
        assert!(receiver.batches.try_recv().is_err());
    }
}
