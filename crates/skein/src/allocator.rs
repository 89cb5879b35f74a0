//! The allocator of the process, and when it gives memory back.
//!
//! Owns both. Never knows what the memory was for.

use std::hint::black_box;
use std::thread;
use std::time::Duration;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// What was freed goes back to the system within so long.
const PURGE_INTERVAL: Duration = Duration::from_secs(5);
/// Too large for a page that it would share with others.
const TRIGGER_BYTES: usize = 4 * 1024 * 1024;

/// Asks the kernel for no huge pages: of each 2 MB page that the allocator touches for a few small
/// objects, all would count as resident, three times the memory of an idle node. Traffic gains
/// nothing by them (`bench/README.md`).
pub(crate) fn disable_huge_pages() {
    // A kernel without the call has no such pages either.
    let _ = rustix::thread::disable_transparent_huge_pages(true);
}

/// Lets a process that lives long give back what it freed. mimalloc does that a second later, but looks
/// for it only when it takes or frees a page, and who has nothing to do takes none: after a change of a large
/// config a node at rest would keep a third more than it needs. So now and then a page is taken and freed;
/// nobody touches it, and so it is no memory.
pub(crate) fn spawn_purge_thread() {
    let thread = thread::Builder::new().name("memory".into());
    // Without it memory goes back late, and nothing else is wrong.
    let _ = thread.spawn(|| {
        loop {
            thread::sleep(PURGE_INTERVAL);
            drop(black_box(Vec::<u8>::with_capacity(TRIGGER_BYTES)));
        }
    });
}
