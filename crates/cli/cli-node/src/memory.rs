//! Keeps a node's resident memory low.

use std::hint::black_box;
use std::thread;
use std::time::Duration;

/// Freed memory is returned to the system within this interval.
const PURGE_INTERVAL: Duration = Duration::from_secs(5);
/// Large enough to need an allocator page of its own.
const TRIGGER_BYTES: usize = 4 * 1024 * 1024;

/// Disables transparent huge pages. Each 2 MB page that holds a few small objects would be fully
/// resident, which triples the memory of an idle node, and traffic gains nothing from them.
pub(crate) fn disable_huge_pages() {
    // A kernel without this call has no transparent huge pages either.
    let _ = rustix::thread::disable_transparent_huge_pages(true);
}

/// Makes an idle process return freed memory.
///
/// mimalloc purges memory a second after it is freed, but checks only when a page is allocated or
/// freed. After a large config change, an idle node would keep a third more than it needs. This
/// thread periodically allocates and frees one page; it is never touched, so it never becomes
/// resident.
pub(crate) fn spawn_purge_thread() {
    let thread = thread::Builder::new().name("memory".into());
    // If the thread cannot start, memory is merely returned later.
    let _ = thread.spawn(|| {
        loop {
            thread::sleep(PURGE_INTERVAL);
            drop(black_box(Vec::<u8>::with_capacity(TRIGGER_BYTES)));
        }
    });
}
