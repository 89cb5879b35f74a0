//! The timeouts of a test's nodes.
//!
//! By default they are so long that a busy machine causes no election and fails no request. A test
//! of a failure calls [`real_timeouts`] first, and gets the ones that users have.

use std::cell::Cell;

/// The request timeouts grow with the election timeout, and so would the shortest lease.
const LONG: &[(&str, &str)] = &[
    ("--election-timeout", "10s"),
    ("--heartbeat-interval", "1s"),
    ("--min-lease-ttl", "2s"),
];

thread_local! {
    static ARE_REAL: Cell<bool> = const { Cell::new(false) };
}

/// Gives this test's nodes the product's default timeouts. Only such nodes may be stopped.
pub(crate) fn real_timeouts() {
    ARE_REAL.set(true);
}

/// The flags for a node of this test.
pub(super) fn flags() -> &'static [(&'static str, &'static str)] {
    if ARE_REAL.get() { &[] } else { LONG }
}
