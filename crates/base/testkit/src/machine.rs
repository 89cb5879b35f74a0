//! Lets a test that needs a quiet machine run while the other tests of its binary do not.
//!
//! Cargo runs one test binary at a time, and each test on its own thread. A claim lasts until that
//! thread ends. Waiting tests have no priority, but each occupies one of the test threads.

use std::cell::RefCell;

use parking_lot::{Condvar, Mutex};

/// Tests that may run beside each other, and beside no other test.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Group {
    /// Distinguishes groups with the same limit.
    pub name: &'static str,
    /// How many of them may run at once.
    pub limit: usize,
}

const SHARED: Group = Group {
    name: "shared",
    limit: usize::MAX,
};
const ALONE: Group = Group {
    name: "alone",
    limit: 1,
};

/// One entry for each running test. All are the same group.
static RUNNING: Mutex<Vec<Group>> = Mutex::new(Vec::new());
static RELEASED: Condvar = Condvar::new();

thread_local! {
    static CLAIM: RefCell<Option<Claim>> = const { RefCell::new(None) };
}

struct Claim(Group);

impl Drop for Claim {
    fn drop(&mut self) {
        RUNNING.lock().pop();
        RELEASED.notify_all();
    }
}

/// Waits until only tests of `group` run, and keeps others from starting. Call it first, and start
/// nodes only from the test's own thread.
pub fn run_in(group: Group) {
    let is_busy = |running: &mut Vec<Group>| {
        running.len() >= group.limit || running.iter().any(|other| *other != group)
    };
    if CLAIM.with_borrow(|claim| claim.as_ref().is_some_and(|claim| claim.0 == group)) {
        return;
    }
    // With their earlier claims, two tests could wait for each other.
    release();
    let mut running = RUNNING.lock();
    RELEASED.wait_while(&mut running, is_busy);
    running.push(group);
    drop(running);
    CLAIM.set(Some(Claim(group)));
}

/// Ends this test's claim early. For a test that does little but wait from here on, and would hold up
/// the tests that run alone.
pub fn release() {
    CLAIM.set(None);
}

/// Joins the ordinary tests, unless this one has a group. The harness calls it before it starts
/// anything.
pub fn share() {
    if CLAIM.with_borrow(Option::is_none) {
        run_in(SHARED);
    }
}

/// Like [`run_in`], without any other test. For a test that a short stall would fail, such as one
/// that asserts that no timeout expires.
pub fn run_alone() {
    run_in(ALONE);
}
