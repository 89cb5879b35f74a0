//! Paces new requests, so that a busy worker also makes progress on those in flight.
//!
//! After a burst or a stall, many requests are ready at once. If all were forwarded before any
//! response, the first would wait for the last. The pacer limits how many start between two polls
//! of the sockets. It never rejects a request, and on an otherwise idle worker it adds no more
//! delay than the polls take.
//!
//! HTTP/2 streams are cheapest when they start together, so they are paced only while HTTP/1
//! requests wait. TLS handshakes have a pacer of their own, so that a burst of new connections does
//! not stall the established ones.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::time::{Duration, Instant};

use tokio::sync::{Notify, oneshot};
use tokio::task::yield_now;

/// How many waiters are admitted between two polls of the sockets.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Pace {
    /// The minimum, because each poll is a system call.
    batch_min: usize,
    /// One is admitted for each such interval that the worker spent on other work since the last
    /// poll. Otherwise many busy connections could starve the queue.
    interval: Duration,
}

impl Pace {
    pub(crate) const REQUESTS: Self = Self {
        batch_min: 8,
        interval: Duration::from_micros(50),
    };
    /// The interval is several times what a new connection costs. Otherwise each batch would take
    /// long enough to admit a larger one.
    pub(crate) const HANDSHAKES: Self = Self {
        batch_min: 2,
        interval: Duration::from_millis(5),
    };
}

/// The queue of requests waiting to start.
#[derive(Debug, Default)]
pub(crate) struct RequestPacer {
    /// How many more requests may start before the next poll. Zero while any are queued.
    credits: Cell<usize>,
    /// How many may start in the current batch, whatever is queued.
    turn_credits: Cell<usize>,
    queue: RefCell<VecDeque<Waiter>>,
    enqueued: Notify,
    /// How many of the queued requests are HTTP/1.
    http1_queued: Cell<usize>,
}

#[derive(Debug)]
struct Waiter {
    admit: oneshot::Sender<()>,
    is_http1: bool,
}

impl RequestPacer {
    /// Waits until an HTTP/1 request may start. Those that wait keep their order.
    pub(crate) async fn admit(&self) {
        if let Some(credits) = [&self.turn_credits, &self.credits]
            .into_iter()
            .find(|it| it.get() > 0)
        {
            return credits.update(|count| count - 1);
        }
        let _ = self.enqueue(true).await;
    }

    /// Lets the `tasks` of a batch start at once. Its size is limited already.
    pub(crate) fn admit_turn(&self, tasks: usize) {
        self.turn_credits.set(tasks);
    }

    /// Queues an HTTP/2 stream if HTTP/1 requests are waiting, so that it does not overtake them.
    pub(crate) fn queue_stream(&self) -> Option<oneshot::Receiver<()>> {
        (self.http1_queued.get() > 0).then(|| self.enqueue(false))
    }

    fn enqueue(&self, is_http1: bool) -> oneshot::Receiver<()> {
        let (admit, admitted) = oneshot::channel();
        self.http1_queued
            .update(|count| count + usize::from(is_http1));
        self.queue
            .borrow_mut()
            .push_back(Waiter { admit, is_http1 });
        self.enqueued.notify_one();
        admitted
    }

    /// Admits queued requests forever.
    pub(crate) async fn run(&self, pace: Pace) {
        loop {
            while self.queue.borrow().is_empty() {
                self.enqueued.notified().await;
            }
            let started = Instant::now();
            // The runtime polls the sockets, and the tasks that this wakes run first.
            yield_now().await;
            let mut queue = self.queue.borrow_mut();
            let due = started.elapsed().div_duration_f32(pace.interval) as usize;
            let admitted = pace.batch_min.max(due).min(queue.len());
            self.credits.set(pace.batch_min.saturating_sub(admitted));
            for Waiter { admit, is_http1 } in queue.drain(..admitted) {
                self.http1_queued
                    .update(|count| count - usize::from(is_http1));
                let _ = admit.send(());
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

    const BATCH_MIN: usize = Pace::REQUESTS.batch_min;

    fn pace(interval: Duration) -> Pace {
        Pace {
            interval,
            ..Pace::REQUESTS
        }
    }

    /// Starts `count` requests at once, of which the first gets an immediate response. Returns how
    /// many start before that response is seen.
    fn started_before_first_response(count: usize, interval: Duration) -> usize {
        let mut builder = Builder::new_current_thread();
        let runtime = builder.enable_io().build_local(LocalOptions::default());
        runtime.unwrap().block_on(async {
            let pacer = Rc::new(RequestPacer::default());
            let driver = pacer.clone();
            spawn_local(async move { driver.run(pace(interval)).await });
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

    #[tokio::test]
    async fn streams_queue_only_while_http1_requests_wait() {
        let pacer = RequestPacer::default();
        assert!(pacer.queue_stream().is_none());
        let mut requests: Vec<_> = (0..BATCH_MIN).map(|_| pacer.enqueue(true)).collect();
        let mut stream = pacer.queue_stream().unwrap();
        let checks = async {
            requests.pop().unwrap().await.unwrap();
            assert!(stream.try_recv().is_err(), "it is in the next batch");
            assert!(pacer.queue_stream().is_none());
            stream.await.unwrap();
        };
        tokio::select! {
            biased;
            () = checks => {}
            () = pacer.run(pace(Duration::MAX)) => {}
        }
    }

    #[test]
    fn admits_more_requests_after_a_long_poll_interval() {
        assert_eq!(
            started_before_first_response(40, Duration::from_nanos(1)),
            40
        );
    }
}
