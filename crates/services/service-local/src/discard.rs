//! Closes descriptors that a peer has sent unasked.
//!
//! Closing can block, on a socket with `SO_LINGER` or a file of a slow file system. So it is done
//! on a thread of its own, which starts when it is first needed.

use std::os::fd::OwnedFd;
use std::sync::LazyLock;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread;

/// Beyond this, the caller closes them itself, so that the process does not run out of descriptors.
const MAX_QUEUED: usize = 4096;

static QUEUE: LazyLock<SyncSender<OwnedFd>> = LazyLock::new(|| {
    let (sender, queue) = sync_channel(MAX_QUEUED);
    let builder = thread::Builder::new().name("discard".to_owned());
    // Without the thread, the queue is closed, and acts as if it were full.
    drop(builder.spawn(move || queue.into_iter().for_each(drop)));
    sender
});

pub(crate) fn discard(descriptors: impl IntoIterator<Item = OwnedFd>) {
    for descriptor in descriptors {
        let _ = rustix::net::sockopt::set_socket_linger(&descriptor, None);
        drop(QUEUE.try_send(descriptor));
    }
}
