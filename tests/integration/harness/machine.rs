//! Lets a test that needs a quiet machine run while the other tests of its binary do not.
//!
//! Cargo runs one test binary at a time, and each test on its own thread. A claim lasts until that
//! thread ends. Tests that run alone have no priority, so they end up last and stall no others.

use std::cell::RefCell;
use std::sync::{Condvar, Mutex};

/// The claims of all running tests add up to at most this.
const WHOLE: usize = usize::MAX;

static FREE: Mutex<usize> = Mutex::new(WHOLE);
static RELEASED: Condvar = Condvar::new();

thread_local! {
    static CLAIM: RefCell<Option<Claim>> = const { RefCell::new(None) };
}

struct Claim(usize);

impl Drop for Claim {
    fn drop(&mut self) {
        *FREE.lock().unwrap() += self.0;
        RELEASED.notify_all();
    }
}

fn claim(part: usize) {
    CLAIM.with_borrow_mut(|claim| {
        // A smaller claim is released first, or two tests could wait for each other.
        drop(claim.take_if(|claim| claim.0 < part));
        claim.get_or_insert_with(|| {
            let free = RELEASED.wait_while(FREE.lock().unwrap(), |free| *free < part);
            *free.unwrap() -= part;
            Claim(part)
        });
    });
}

/// Waits while another test runs alone. The harness calls it before it starts anything.
pub(crate) fn share() {
    claim(1);
}

/// Waits for the other tests, and keeps new ones from starting. For a test that a short stall would
/// fail, such as one that asserts that no timeout expires. Call it first, and start nodes only from
/// the test's own thread.
pub(crate) fn run_alone() {
    claim(WHOLE);
}
