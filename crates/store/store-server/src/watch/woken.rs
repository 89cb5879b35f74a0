//! A stream that is polled only after it has woken its task.
//!
//! A session waits for several things, but nearly every wake-up is for events. Polling the others
//! each time would take locks that all sessions share.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::stream::{BoxStream, Stream};
use futures_util::task::AtomicWaker;

pub(super) struct WhenWoken<T> {
    stream: BoxStream<'static, T>,
    flag: Arc<Flag>,
}

struct Flag {
    is_woken: AtomicBool,
    task: AtomicWaker,
}

impl Wake for Flag {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::Release);
        self.task.wake();
    }
}

impl<T> WhenWoken<T> {
    pub(super) fn new(stream: BoxStream<'static, T>) -> Self {
        let flag = Arc::new(Flag {
            is_woken: AtomicBool::new(true),
            task: AtomicWaker::new(),
        });
        Self { stream, flag }
    }

    /// Polls without registering the calling task.
    pub(super) fn try_next(&mut self) -> Poll<Option<T>> {
        if !self.flag.is_woken.swap(false, Ordering::AcqRel) {
            return Poll::Pending;
        }
        let waker = Waker::from(Arc::clone(&self.flag));
        let polled = (self.stream.as_mut()).poll_next(&mut Context::from_waker(&waker));
        if polled.is_ready() {
            // More may be ready, for which no wake-up comes.
            self.flag.is_woken.store(true, Ordering::Release);
        }
        polled
    }
}

impl<T> Stream for WhenWoken<T> {
    type Item = T;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<T>> {
        self.flag.task.register(context.waker());
        self.try_next()
    }
}
