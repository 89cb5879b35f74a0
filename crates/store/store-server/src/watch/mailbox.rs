//! The bounded queue of batches from the hub to one stream.
//!
//! When it is full, the watcher gets the revision from which it must read history instead. Posting
//! never waits, so no stream delays another.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};

use parking_lot::{Mutex, MutexGuard};

use super::batch::Batch;

/// The most batches queued for one stream. Beyond it, the watchers catch up from history.
pub(crate) const MAILBOX_BATCHES_MAX: usize = 128;
/// The most bytes queued for one stream. Batches are shared, so this bounds what a slow stream
/// keeps alive. A single larger batch still fits into an empty mailbox.
pub(crate) const MAILBOX_BYTES_MAX: usize = 4 << 20;

/// A watcher's identity on this node. Unlike a watch id, it is never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Serial(pub(crate) u64);

/// An item in a mailbox.
#[derive(Debug)]
pub(crate) enum Mail {
    /// Events for a watcher.
    Events(Serial, Arc<Batch>),
    /// The hub has unregistered the watcher, which must read history from this revision on.
    Behind(Serial, i64),
}

/// The result of posting a batch.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Posted {
    /// Queued in an empty mailbox, which wakes the stream.
    First,
    /// Queued behind other mail.
    Queued,
    /// The mailbox is full, and the watcher must be unregistered.
    Behind,
}

#[derive(Debug, Default)]
pub(crate) struct Mailbox {
    contents: Mutex<Contents>,
}

#[derive(Debug, Default)]
struct Contents {
    mail: VecDeque<Mail>,
    batches: usize,
    bytes: usize,
    /// The stream, while it waits for mail.
    reader: Option<Waker>,
}

impl Mailbox {
    /// Queues the batch or, if the mailbox is full, a [`Mail::Behind`]. That needs no limit,
    /// because the hub sends it once per watcher and then unregisters the watcher.
    pub(crate) fn post(&self, serial: Serial, batch: &Arc<Batch>) -> Posted {
        let mut contents = self.lock();
        let bytes = batch.events().len();
        let fits = contents.batches < MAILBOX_BATCHES_MAX
            && (contents.bytes == 0 || contents.bytes + bytes <= MAILBOX_BYTES_MAX);
        let posted = if fits {
            contents.batches += 1;
            contents.bytes += bytes;
            contents.mail.push_back(Mail::Events(serial, batch.clone()));
            match contents.mail.len() {
                1 => Posted::First,
                _ => Posted::Queued,
            }
        } else {
            contents.mail.push_back(Mail::Behind(serial, batch.first));
            Posted::Behind
        };
        wake_reader(contents);
        posted
    }

    /// Notifies the watcher that it must read history from `revision` on.
    pub(crate) fn post_behind(&self, serial: Serial, revision: i64) {
        let mut contents = self.lock();
        contents.mail.push_back(Mail::Behind(serial, revision));
        wake_reader(contents);
    }

    pub(crate) fn take(&self) -> Option<Mail> {
        let mut contents = self.lock();
        let mail = contents.mail.pop_front()?;
        if let Mail::Events(_, batch) = &mail {
            contents.batches -= 1;
            contents.bytes -= batch.events().len();
        }
        Some(mail)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.lock().mail.is_empty()
    }

    /// Returns when there is mail.
    pub(crate) fn arrived(&self) -> impl Future<Output = ()> {
        poll_fn(|context| {
            let mut contents = self.lock();
            if !contents.mail.is_empty() {
                return Poll::Ready(());
            }
            match &mut contents.reader {
                Some(reader) => reader.clone_from(context.waker()),
                none => *none = Some(context.waker().clone()),
            }
            Poll::Pending
        })
    }

    fn lock(&self) -> MutexGuard<'_, Contents> {
        self.contents.lock()
    }
}

fn wake_reader(mut contents: MutexGuard<'_, Contents>) {
    let reader = contents.reader.take();
    drop(contents);
    if let Some(reader) = reader {
        reader.wake();
    }
}
