//! Gives parsers and validators the stack that they need, and contains their panics.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::thread;

/// The TOML parser and the schema validator recurse. Dotted keys in inline tables nest 6,400 levels
/// deep within the parser's own limits. Only the pages that are used cost memory.
const STACK_BYTES: usize = 64 << 20;
/// This leaves 64 KiB for each level on a thread with the default 2 MiB.
const SHALLOW_DEPTH_MAX: usize = 32;
const FAILURE: &str = "the check could not be completed";

/// Runs `work` on a new thread with a large stack.
pub(super) fn large<T: Send>(work: impl FnOnce() -> T + Send) -> Result<T, String> {
    let result = thread::scope(|scope| {
        let builder = thread::Builder::new().stack_size(STACK_BYTES);
        builder.spawn_scoped(scope, work).ok()?.join().ok()
    });
    result.ok_or_else(|| FAILURE.to_owned())
}

/// Runs `work`, which recurses at most `depth` levels. Shallow work stays on this thread.
pub(super) fn for_depth<T: Send>(
    depth: usize,
    work: impl FnOnce() -> T + Send,
) -> Result<T, String> {
    match depth > SHALLOW_DEPTH_MAX {
        true => large(work),
        false => catch_unwind(AssertUnwindSafe(work)).map_err(|_| FAILURE.to_owned()),
    }
}
