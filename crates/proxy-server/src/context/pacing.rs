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
const TURNS_MIN: usize = 8;
/// And one for each such time that the worker was busy with others since the last: else the line would starve
/// beside many busy connections.
pub(crate) const TURN_EVERY: Duration = Duration::from_micros(50);

/// The line of new requests.
#[derive(Debug, Default)]
pub(crate) struct Turns {
    /// So many more may begin before the next look; none while any waits.
    left: Cell<usize>,
    line: RefCell<VecDeque<oneshot::Sender<()>>>,
    joined: Notify,
}

impl Turns {
    /// Waits until a request may begin; first come, first served.
    pub(crate) async fn take(&self) {
        if let Some(left) = self.left.get().checked_sub(1) {
            return self.left.set(left);
        }
        let (call, called) = oneshot::channel();
        self.line.borrow_mut().push_back(call);
        self.joined.notify_one();
        let _ = called.await;
    }

    /// Calls those who wait, for ever; `every` is as [`TURN_EVERY`].
    pub(crate) async fn deal(&self, every: Duration) {
        loop {
            while self.line.borrow().is_empty() {
                self.joined.notified().await;
            }
            let began = Instant::now();
            // The runtime looks at the sockets, and whom that wakes runs before this goes on.
            yield_now().await;
            let mut line = self.line.borrow_mut();
            let earned = began.elapsed().div_duration_f32(every) as usize;
            let called = TURNS_MIN.max(earned).min(line.len());
            self.left.set(TURNS_MIN.saturating_sub(called));
            for call in line.drain(..called) {
                let _ = call.send(());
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
    fn begun_before_the_first_answer(count: usize, every: Duration) -> usize {
        let mut builder = Builder::new_current_thread();
        let runtime = builder.enable_io().build_local(LocalOptions::default());
        runtime.unwrap().block_on(async {
            let turns = Rc::new(Turns::default());
            let dealer = turns.clone();
            spawn_local(async move { dealer.deal(every).await });
            let (upstream, here) = UnixDatagram::pair().unwrap();
            upstream.writable().await.unwrap();
            let (upstream, begun) = (Rc::new(upstream), Rc::new(Cell::new(0)));
            let mut requests = JoinSet::new();
            for place in 0..count {
                let (turns, upstream, begun) = (turns.clone(), upstream.clone(), begun.clone());
                requests.spawn_local(async move {
                    turns.take().await;
                    assert_eq!(begun.replace(place + 1), place, "in their order");
                    if place == 0 {
                        upstream.try_send(b"200").unwrap();
                    }
                });
            }
            let answer = spawn_local(async move {
                here.readable().await.unwrap();
                begun.get()
            });
            requests.join_all().await;
            answer.await.unwrap()
        })
    }

    #[test]
    fn an_answer_does_not_wait_for_all_requests_that_came_with_its_own() {
        assert_eq!(begun_before_the_first_answer(1, Duration::MAX), 1);
        assert_eq!(begun_before_the_first_answer(40, Duration::MAX), TURNS_MIN);
    }

    #[test]
    fn more_begin_where_the_last_turn_is_long_ago() {
        assert_eq!(
            begun_before_the_first_answer(40, Duration::from_nanos(1)),
            40
        );
    }
}
