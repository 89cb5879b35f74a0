//! The integration test harness: node processes, upstreams, HTTP clients and polling.
//!
//! Each test claims its own loopback subnet, so all tests can run concurrently on the default
//! ports. Everything that a test starts stops with it.

mod certificates;
mod dns;
mod http;
mod https;
mod lines;
mod machine;
mod mesh;
mod secure_mesh;
mod services;
pub(crate) mod skein;
mod subnet;
mod traffic;
mod upstream;
mod writers;

pub(crate) use certificates::{Authority, Pair};
pub(crate) use dns::{DnsBehavior, DnsServer};
pub(crate) use http::{Connection, Response, get, request, send_raw};
pub(crate) use https::https_get;
pub(crate) use lines::Lines;
pub(crate) use machine::{Group, run_alone, run_in};
pub(crate) use mesh::{Mesh, Node};
pub(crate) use secure_mesh::{Login, SecureMesh};
pub(crate) use services::{Caller, Run};
pub(crate) use skein::{CommandOutput, command, skein, skein_with_input};
pub(crate) use subnet::Subnet;
pub(crate) use traffic::{DRAIN_IDLE, Traffic};
pub(crate) use upstream::Upstream;
pub(crate) use writers::Writers;

use std::time::{Duration, Instant};

/// The timeout of every wait, generous enough for a busy machine.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(45);

/// The maximum pause between polls. Most polls spawn a process, so faster polling by all tests
/// could starve the nodes.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Polls until `condition` returns a value.
pub(crate) fn until_some<T>(what: &str, mut condition: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    let mut pause = Duration::from_millis(10);
    loop {
        if let Some(value) = condition() {
            return value;
        }
        assert!(
            Instant::now() < deadline,
            "timed out after {WAIT_TIMEOUT:?} waiting until: {what}"
        );
        std::thread::sleep(pause);
        pause = (pause * 3 / 2).min(POLL_INTERVAL);
    }
}

/// Polls until `condition` is true.
pub(crate) fn until(what: &str, mut condition: impl FnMut() -> bool) {
    until_some(what, || condition().then_some(()));
}
