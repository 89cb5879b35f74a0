//! Paces new HTTP/1 requests, so that a busy worker also makes progress on those in flight.
//!
//! After a burst or a stall, many requests are ready at once. If all were forwarded before any
//! response, the first would wait for the last. The pacer limits how many start between two polls
//! of the sockets. It never rejects a request, and on an otherwise idle worker it adds no more
//! delay than the polls take.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::time::{Duration, Instant};

use tokio::sync::{Notify, oneshot};
use tokio::task::yield_now;

/// The minimum number of requests admitted between two polls, each of which is a system call.
const BATCH_MIN: usize = 8;
/// One request is admitted for each such interval that the worker spent on other work since the
/// last poll. Otherwise many busy connections could starve the queue.
pub(crate) const ADMIT_INTERVAL: Duration = Duration::from_micros(50);

/// The queue of requests waiting to start.
#[derive(Debug, Default)]
pub(crate) struct RequestPacer {
    /// How many more requests may start before the next poll. Zero while any are queued.
    credits: Cell<usize>,
    queue: RefCell<VecDeque<oneshot::Sender<()>>>,
    enqueued: Notify,
}

impl RequestPacer {
    /// Waits until a request may start. Requests are admitted in arrival order.
    pub(crate) async fn admit(&self) {
        if let Some(credits) = self.credits.get().checked_sub(1) {
            return self.credits.set(credits);
        }
        let (admit, admitted) = oneshot::channel();
        self.queue.borrow_mut().push_back(admit);
        self.enqueued.notify_one();
        let _ = admitted.await;
    }

    /// Admits queued requests forever. `interval` is [`ADMIT_INTERVAL`] except in tests.
    pub(crate) async fn run(&self, interval: Duration) {
        loop {
            while self.queue.borrow().is_empty() {
                self.enqueued.notified().await;
            }
            let started = Instant::now();
            // The runtime polls the sockets, and the tasks that this wakes run first.
            yield_now().await;
            let mut queue = self.queue.borrow_mut();
            let due = started.elapsed().div_duration_f32(interval) as usize;
            let admitted = BATCH_MIN.max(due).min(queue.len());
            self.credits.set(BATCH_MIN.saturating_sub(admitted));
            for waiter in queue.drain(..admitted) {
                let _ = waiter.send(());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use tokio::net::UnixDatagram;
    use tokio::runtime::{Builder, LocalOptions};
    use tokio::task::{JoinSet, spawn_local};

    use super::*;

    /// Starts `count` requests at once, of which the first gets an immediate response. Returns how
    /// many start before that response is seen.
    fn started_before_first_response(count: usize, interval: Duration) -> usize {
        let mut builder = Builder::new_current_thread();
        let runtime = builder.enable_io().build_local(LocalOptions::default());
        runtime.unwrap().block_on(async {
            let pacer = Rc::new(RequestPacer::default());
            let driver = pacer.clone();
            spawn_local(async move { driver.run(interval).await });
            let (upstream, here) = UnixDatagram::pair().unwrap();
            upstream.writable().await.unwrap();
            let (upstream, started) = (Rc::new(upstream), Rc::new(Cell::new(0)));
            let mut requests = JoinSet::new();
            for index in 0..count {
                let (pacer, upstream, started) = (pacer.clone(), upstream.clone(), started.clone());
                requests.spawn_local(async move {
                    pacer.admit().await;
                    assert_eq!(started.replace(index + 1), index, "requests start in order");
                    if index == 0 {
                        upstream.try_send(b"200").unwrap();
                    }
                });
            }
            let response = spawn_local(async move {
                here.readable().await.unwrap();
                started.get()
            });
            requests.join_all().await;
            response.await.unwrap()
        })
    }

    #[test]
    fn a_response_does_not_wait_for_the_whole_burst() {
        assert_eq!(started_before_first_response(1, Duration::MAX), 1);
        assert_eq!(started_before_first_response(40, Duration::MAX), BATCH_MIN);
    }

    #[test]
    fn admits_more_requests_after_a_long_poll_interval() {
        assert_eq!(
            started_before_first_response(40, Duration::from_nanos(1)),
            40
        );
    }
}
