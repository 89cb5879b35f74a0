//! Admits a binary's tests by their number of nodes, and lets a test have the machine to itself.
//!
//! Cargo runs one test binary at a time, and each test on its own thread. A claim lasts until that
//! thread ends. Waiting tests have no priority, but each occupies one of the test threads.

use std::cell::RefCell;
use std::thread::{self, ThreadId};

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

/// A further test starts only while fewer nodes than this run on each core.
const NODES_PER_CORE: usize = 10;

/// One entry for each running test. All are the same group.
static RUNNING: Mutex<Vec<Test>> = Mutex::new(Vec::new());
static RELEASED: Condvar = Condvar::new();

thread_local! {
    static CLAIM: RefCell<Option<Claim>> = const { RefCell::new(None) };
}

struct Test {
    thread: ThreadId,
    group: Group,
    nodes: usize,
}

struct Claim(ThreadId);

impl Drop for Claim {
    fn drop(&mut self) {
        RUNNING.lock().retain(|test| test.thread != self.0);
        RELEASED.notify_all();
    }
}

/// The new test's own size does not count, or small tests could keep a large one waiting.
fn may_start(group: Group, running: &[Test], cores: usize) -> bool {
    running.len() < group.limit
        && running.iter().all(|test| test.group == group)
        && running.iter().map(|test| test.nodes).sum::<usize>() < cores * NODES_PER_CORE
}

fn claim(group: Group, nodes: usize) {
    // With their earlier claims, two tests could wait for each other.
    release();
    let cores = thread::available_parallelism().map_or(1, usize::from);
    let (thread, mut running) = (thread::current().id(), RUNNING.lock());
    RELEASED.wait_while(&mut running, |running| !may_start(group, running, cores));
    running.push(Test {
        thread,
        group,
        nodes,
    });
    drop(running);
    CLAIM.set(Some(Claim(thread)));
}

/// Runs `action` on the current test's entry, if it has been admitted.
fn with_own<T>(action: impl FnOnce(&mut Test) -> T) -> Option<T> {
    let (thread, mut running) = (thread::current().id(), RUNNING.lock());
    running
        .iter_mut()
        .find(|it| it.thread == thread)
        .map(action)
}

/// Waits until only tests of `group` run, and keeps others from starting. Call it first, and start
/// nodes only from the test's own thread.
pub fn run_in(group: Group) {
    if with_own(|test| test.group) != Some(group) {
        claim(group, 1);
    }
}

/// Ends this test's claim early. For a test that does little but wait from here on, and would hold up
/// the tests that run alone.
pub fn release() {
    CLAIM.set(None);
}

/// Counts this test as at least `nodes` nodes, among the ordinary tests unless it has a group. The
/// harness calls it before it starts anything. Only a test's first call waits.
pub fn admit(nodes: usize) {
    if with_own(|test| test.nodes = test.nodes.max(nodes)).is_none() {
        claim(SHARED, nodes);
    }
}

/// Like [`admit`], for one node.
pub fn share() {
    admit(1);
}

/// Like [`run_in`], without any other test. For a test that a short stall would fail, such as one
/// that asserts that no timeout expires.
pub fn run_alone() {
    run_in(ALONE);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_test_waits_for_free_cores_and_for_other_groups() {
        let thread = thread::current().id();
        let test = |group, nodes| Test {
            thread,
            group,
            nodes,
        };
        let full = [test(SHARED, NODES_PER_CORE - 1), test(SHARED, 1)];
        assert!(may_start(SHARED, &full[..1], 1));
        assert!(!may_start(SHARED, &full, 1));
        assert!(may_start(SHARED, &full, 2));
        assert!(!may_start(ALONE, &full, 2));
        assert!(!may_start(SHARED, &[test(ALONE, 1)], 2));
        assert!(may_start(ALONE, &[], 1));
    }

    #[test]
    fn an_admitted_test_grows_without_waiting() {
        admit(1_000_000);
        admit(1_000_001);
        share();
        assert_eq!(with_own(|test| test.nodes), Some(1_000_001));
        release();
        assert_eq!(with_own(|test| test.nodes), None);
    }
}
