//! Which goes first where a worker has more to do than time: what is under way, or what is new.
//!
//! Owns how many requests of HTTP/1 begin between two looks at the sockets. Never refuses one, and where
//! there is nothing else to do, holds none back for longer than the looks take.
//!
//! After a burst or a stall many requests are there at once. Were all of them passed on before any answer is,
//! the first would wait for the last.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::time::{Duration, Instant};

use tokio::sync::{Notify, oneshot};
use tokio::task::yield_now;

/// At least so many requests begin between two looks, each of which is a system call.
const BATCH_MIN: usize = 8;
/// And one for each such time that the worker was busy with others since the last: else the line would starve
/// beside many busy connections.
pub(crate) const ADMIT_INTERVAL: Duration = Duration::from_micros(50);

/// The line of new requests.
#[derive(Debug, Default)]
pub(crate) struct RequestPacer {
    /// So many more may begin before the next look; none while any waits.
    credits: Cell<usize>,
    queue: RefCell<VecDeque<oneshot::Sender<()>>>,
    enqueued: Notify,
}

impl RequestPacer {
    /// Waits until a request may begin; first come, first served.
    pub(crate) async fn admit(&self) {
        if let Some(credits) = self.credits.get().checked_sub(1) {
            return self.credits.set(credits);
        }
        let (admit, admitted) = oneshot::channel();
        self.queue.borrow_mut().push_back(admit);
        self.enqueued.notify_one();
        let _ = admitted.await;
    }

    /// Calls those who wait, for ever; `every` is as [`ADMIT_INTERVAL`].
    pub(crate) async fn run(&self, interval: Duration) {
        loop {
            while self.queue.borrow().is_empty() {
                self.enqueued.notified().await;
            }
            let started = Instant::now();
            // The runtime looks at the sockets, and whom that wakes runs before this goes on.
            yield_now().await;
            let mut queue = self.queue.borrow_mut();
            let earned = started.elapsed().div_duration_f32(interval) as usize;
            let admitted = BATCH_MIN.max(earned).min(queue.len());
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

    /// So many requests come at once, and the first is answered at once: how many begin before that is seen.
    fn started_before_first_response(count: usize, interval: Duration) -> usize {
        let mut builder = Builder::new_current_thread();
        let runtime = builder.enable_io().build_local(LocalOptions::default());
        runtime.unwrap().block_on(async {
            let turns = Rc::new(RequestPacer::default());
            let driver = turns.clone();
            spawn_local(async move { driver.run(interval).await });
            let (upstream, here) = UnixDatagram::pair().unwrap();
            upstream.writable().await.unwrap();
            let (upstream, started) = (Rc::new(upstream), Rc::new(Cell::new(0)));
            let mut requests = JoinSet::new();
            for index in 0..count {
                let (turns, upstream, started) = (turns.clone(), upstream.clone(), started.clone());
                requests.spawn_local(async move {
                    turns.admit().await;
                    assert_eq!(started.replace(index + 1), index, "in their order");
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
    fn an_answer_does_not_wait_for_all_requests_that_came_with_its_own() {
        assert_eq!(started_before_first_response(1, Duration::MAX), 1);
        assert_eq!(started_before_first_response(40, Duration::MAX), BATCH_MIN);
    }

    #[test]
    fn more_begin_where_the_last_turn_is_long_ago() {
        assert_eq!(
            started_before_first_response(40, Duration::from_nanos(1)),
            40
        );
    }
}
