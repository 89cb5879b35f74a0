//! The integration test harness: node processes, upstreams, HTTP clients and polling.
//!
//! Each test claims its own loopback subnet, so all tests can run concurrently on the default
//! ports. Everything that a test starts stops with it.

mod certificates;
mod client;
mod dns;
mod http;
mod https;
mod lines;
mod mesh;
mod node;
mod secure_mesh;
mod services;
pub(crate) mod skein;
mod subnet;
mod timeouts;
mod traffic;
mod upstream;
mod writers;

pub(crate) use certificates::{Authority, Pair};
pub(crate) use dns::{DnsBehavior, DnsServer};
pub(crate) use http::{Connection, Response, get, request, send_raw};
pub(crate) use https::https_get;
pub(crate) use lines::Lines;
pub(crate) use mesh::Mesh;
pub(crate) use node::Node;
pub(crate) use secure_mesh::{Login, SecureMesh};
pub(crate) use services::{Caller, Run};
pub(crate) use skein::{CommandOutput, command, skein, skein_with_input};
pub(crate) use subnet::Subnet;
pub(crate) use testkit::machine::{Group, run_alone, run_in};
pub(crate) use timeouts::real_timeouts;
pub(crate) use traffic::{DRAIN_IDLE, Traffic};
pub(crate) use upstream::Upstream;
pub(crate) use writers::Writers;

use std::time::Duration;

/// The timeout of every wait, generous enough for a busy machine.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(45);

/// The maximum pause between polls. Most polls spawn a process, so faster polling by all tests
/// could starve the nodes.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Polls until `condition` returns a value.
pub(crate) fn until_some<T>(what: &str, condition: impl FnMut() -> Option<T>) -> T {
    let wait = testkit::Wait {
        timeout: WAIT_TIMEOUT,
        interval: POLL_INTERVAL,
    };
    wait.blocking(what, condition)
}

/// Polls until `condition` is true.
pub(crate) fn until(what: &str, mut condition: impl FnMut() -> bool) {
    until_some(what, || condition().then_some(()));
}
