//! The exporter's main loop: takes batches from the queue, and keeps a few requests in flight.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use proxy_config::compiled::SpanExport;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::clock::Clock;
use super::collector::{Collector, GRACE_PERIOD};
use super::response::ExportError;
use crate::queue::{QueueReceiver, QueuedBatch};

/// The limit of requests in flight, including those that wait for a retry.
const REQUESTS_MAX: usize = 4;
/// Queued batches join a request until it has this size. Collectors accept 4 MiB by default.
const REQUEST_BYTES: usize = 512 * 1024;
/// Lost spans are logged at most this often.
const LOG_INTERVAL: Duration = Duration::from_secs(30);

/// What the exporter is to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Control {
    Enabled(Box<SpanExport>),
    Disabled,
    ShutDown,
}

/// A request that has ended.
#[derive(Debug)]
struct Finished {
    collector: String,
    spans: u64,
    result: Result<(), ExportError>,
}

#[derive(Debug)]
pub(super) struct ExportTask {
    node: Arc<str>,
    queue: QueueReceiver,
    control: watch::Receiver<Control>,
    /// The latest collector. It remains when tracing is disabled, for the requests then in flight.
    collector: Collector,
    requests: JoinSet<Finished>,
    clock: Clock,
    last_logged: Option<Instant>,
    /// The number of dropped spans that the log has reported.
    logged_drops: u64,
}

impl ExportTask {
    pub(super) fn new(
        node: Arc<str>,
        settings: SpanExport,
        queue: QueueReceiver,
        control: watch::Receiver<Control>,
    ) -> Self {
        Self {
            collector: Collector::new(settings, &node),
            node,
            queue,
            control,
            requests: JoinSet::new(),
            clock: Clock::now(),
            last_logged: None,
            logged_drops: 0,
        }
    }

    pub(super) async fn run(mut self) {
        loop {
            let has_capacity = self.requests.len() < REQUESTS_MAX;
            tokio::select! {
                biased;
                Ok(()) = self.control.changed() => {
                    let control = self.control.borrow_and_update().clone();
                    self.collector.retire();
                    match control {
                        Control::Enabled(settings) => {
                            self.collector = Collector::new(*settings, &self.node);
                        }
                        Control::Disabled => {}
                        Control::ShutDown => break,
                    }
                }
                Some(finished) = self.requests.join_next() => {
                    // The panic hook has reported a task that did not finish.
                    if let Ok(finished) = finished {
                        self.count(finished);
                    }
                }
                batch = self.queue.batches.recv(), if has_capacity => match batch {
                    Some(batch) => self.start_request(batch),
                    None => break,
                },
            }
        }
        if timeout(GRACE_PERIOD, self.flush()).await.is_err() {
            let collector = self.collector.address();
            tracing::warn!(
                collector,
                "the collector is too slow; the last spans are lost"
            );
        }
    }

    /// Sends all queued spans, and waits for the responses.
    async fn flush(&mut self) {
        loop {
            while self.requests.len() < REQUESTS_MAX
                && let Ok(batch) = self.queue.batches.try_recv()
            {
                self.start_request(batch);
            }
            match self.requests.join_next().await {
                Some(Ok(finished)) => self.count(finished),
                Some(Err(_)) => {}
                None => return,
            }
        }
    }

    /// Sends `first` together with as many queued batches as fit.
    fn start_request(&mut self, first: QueuedBatch) {
        let mut bytes = first.batch.bytes();
        let mut batches = vec![first];
        while bytes < REQUEST_BYTES
            && let Ok(next) = self.queue.batches.try_recv()
        {
            bytes += next.batch.bytes();
            batches.push(next);
        }
        self.clock.adjust(Clock::now());
        let spans = batches.iter().flat_map(|queued| queued.batch.spans());
        let export = self.collector.prepare(spans, &self.clock);
        let spans = batches.iter().map(|it| it.batch.len() as u64).sum();
        let collector = self.collector.address();
        self.requests.spawn(async move {
            let result = match export {
                Ok(export) => export.deliver().await,
                Err(error) => Err(error),
            };
            Finished {
                collector,
                spans,
                result,
            }
        });
    }

    /// Updates the counters, and logs lost spans unless that was done recently.
    fn count(&mut self, finished: Finished) {
        let Finished {
            collector,
            spans,
            result,
        } = finished;
        let failed = match &result {
            Ok(()) => 0,
            Err(ExportError::Partial { rejected, .. }) => spans.min(*rejected),
            Err(_) => spans,
        };
        let counters = &self.queue.counters;
        counters.sent.fetch_add(spans - failed, Ordering::Relaxed);
        counters.failed.fetch_add(failed, Ordering::Relaxed);

        let dropped = counters.dropped.load(Ordering::Relaxed) - self.logged_drops;
        let is_due = (self.last_logged).is_none_or(|at| at.elapsed() >= LOG_INTERVAL);
        if !is_due || (failed == 0 && dropped == 0) {
            return;
        }
        match result {
            Err(error) => {
                let error = error.message();
                tracing::warn!(collector, error, failed, dropped, "failed to export spans");
            }
            Ok(()) => tracing::warn!(
                collector,
                dropped,
                "the span queue was full; lower `sample_percent`, or use a faster collector"
            ),
        }
        self.logged_drops += dropped;
        self.last_logged = Some(Instant::now());
    }
}
