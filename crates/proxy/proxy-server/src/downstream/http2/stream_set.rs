//! The futures of one connection's streams, polled by a single task.
//!
//! Only streams that were woken are polled. Slots and their wakers are reused.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::task::AtomicWaker;

/// The number of slots that share one word of wake bits.
const GROUP_SLOTS: usize = u64::BITS as usize;

/// A set of futures that complete in any order.
#[derive(Debug)]
pub(crate) struct StreamSet<F> {
    slots: Vec<Slot<F>>,
    free: Vec<usize>,
    groups: Vec<Arc<Group>>,
    connection: Arc<AtomicWaker>,
}

#[derive(Debug)]
struct Slot<F> {
    stream: Option<F>,
    waker: Waker,
}

/// The wake bits of [`GROUP_SLOTS`] slots.
#[derive(Debug)]
struct Group {
    woken: AtomicU64,
    connection: Arc<AtomicWaker>,
}

/// Wakes one slot.
#[derive(Debug)]
struct SlotWaker {
    group: Arc<Group>,
    bit: u64,
}

impl Wake for SlotWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        // If the bit was already set, the task has been woken or is about to poll this slot.
        if self.group.woken.fetch_or(self.bit, Ordering::AcqRel) & self.bit == 0 {
            self.group.connection.wake();
        }
    }
}

impl<F: Future + Unpin> StreamSet<F> {
    pub(crate) fn new() -> Self {
        Self {
            slots: Vec::new(),
            free: Vec::new(),
            groups: Vec::new(),
            connection: Arc::default(),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Adds a stream for the next [`Self::poll`]. This does not wake the task.
    pub(crate) fn push(&mut self, stream: F) {
        let slot = self.free.pop().unwrap_or_else(|| self.add_slot());
        let group = &self.groups[slot / GROUP_SLOTS];
        group
            .woken
            .fetch_or(1 << (slot % GROUP_SLOTS), Ordering::AcqRel);
        self.slots[slot].stream = Some(stream);
    }

    fn add_slot(&mut self) -> usize {
        let slot = self.slots.len();
        if slot.is_multiple_of(GROUP_SLOTS) {
            self.groups.push(Arc::new(Group {
                woken: AtomicU64::default(),
                connection: Arc::clone(&self.connection),
            }));
        }
        let waker = SlotWaker {
            group: Arc::clone(&self.groups[slot / GROUP_SLOTS]),
            bit: 1 << (slot % GROUP_SLOTS),
        };
        self.slots.push(Slot {
            stream: None,
            waker: Arc::new(waker).into(),
        });
        slot
    }

    /// Keeps streams from waking the task until the next [`Self::poll`], which must follow.
    pub(crate) fn cancel_wakeup(&self) {
        self.connection.take();
    }

    /// Polls each woken stream once, and passes the output of completed ones to `on_complete`. A
    /// stream that is woken meanwhile wakes the task and is polled next time.
    pub(crate) fn poll(&mut self, cx: &Context<'_>, mut on_complete: impl FnMut(F::Output)) {
        // Register first, so that no wake-up is lost.
        self.connection.register(cx.waker());
        for (at, group) in self.groups.iter().enumerate() {
            let mut woken = group.woken.swap(0, Ordering::AcqRel);
            while woken != 0 {
                let slot = at * GROUP_SLOTS + woken.trailing_zeros() as usize;
                woken &= woken - 1;
                let Slot { stream, waker } = &mut self.slots[slot];
                // A waker may outlive its stream.
                let Some(running) = stream else { continue };
                if let Poll::Ready(output) = Pin::new(running).poll(&mut Context::from_waker(waker))
                {
                    *stream = None;
                    self.free.push(slot);
                    on_complete(output);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::poll_fn;

    use parking_lot::Mutex;

    use super::*;

    #[derive(Default)]
    struct WakeCounter(AtomicU64);

    impl Wake for WakeCounter {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn polls_only_woken_streams() {
        let task = Arc::new(WakeCounter::default());
        let waker = Waker::from(Arc::clone(&task));
        let cx = Context::from_waker(&waker);
        let count = GROUP_SLOTS + 10;
        let polls: Vec<Cell<u32>> = (0..count).map(|_| Cell::default()).collect();
        let wakers: Vec<Mutex<Option<Waker>>> = (0..count).map(|_| Mutex::default()).collect();
        // A stream completes on its `polls_max`-th poll.
        let stream = |at: usize, polls_max: u32| {
            let (polls, kept) = (&polls[at], &wakers[at]);
            Box::pin(poll_fn(move |cx| {
                polls.set(polls.get() + 1);
                *kept.lock() = Some(cx.waker().clone());
                if polls.get() == polls_max {
                    Poll::Ready(at)
                } else {
                    Poll::Pending
                }
            }))
        };
        let mut streams = StreamSet::new();
        (0..count).for_each(|at| streams.push(stream(at, 2)));
        let mut ended = Vec::new();
        streams.poll(&cx, |at| ended.push(at));
        assert!(ended.is_empty() && polls.iter().all(|polls| polls.get() == 1));
        let wake = |at: usize| wakers[at].lock().as_ref().unwrap().wake_by_ref();
        for at in [3, GROUP_SLOTS + 1, 3] {
            wake(at);
        }
        assert_eq!(task.0.load(Ordering::Relaxed), 1, "one wake-up is enough");
        streams.poll(&cx, |at| ended.push(at));
        assert_eq!(ended, [3, GROUP_SLOTS + 1]);
        assert_eq!(streams.len(), count - 2);
        assert_eq!(polls.iter().map(Cell::get).sum::<u32>() as usize, count + 2);

        // A stale waker has no effect, and slots are reused.
        wake(3);
        streams.poll(&cx, |_| panic!("no stream should complete"));
        streams.push(stream(3, 3));
        assert_eq!(streams.slots.len(), count);
        streams.poll(&cx, |at| ended.push(at));
        assert_eq!(ended, [3, GROUP_SLOTS + 1, 3]);
    }

    #[test]
    fn self_waking_stream_does_not_starve_others() {
        let task = Arc::new(WakeCounter::default());
        let waker = Waker::from(Arc::clone(&task));
        let mut streams = StreamSet::new();
        for polls_max in [u32::MAX, 3] {
            let mut polls = 0;
            streams.push(Box::pin(poll_fn(move |cx| {
                cx.waker().wake_by_ref();
                polls += 1;
                if polls == polls_max {
                    Poll::Ready(polls)
                } else {
                    Poll::Pending
                }
            })));
        }
        let mut ended = Vec::new();
        for round in 1..4 {
            streams.poll(&Context::from_waker(&waker), |polls| ended.push(polls));
            let woken = task.0.load(Ordering::Relaxed);
            assert_eq!(woken, round, "the task is woken again");
        }
        assert_eq!((ended, streams.len()), (vec![3], 1));
    }
}
