//! Calls between services through both hops, with real sockets and mutual TLS.

// Test helpers may panic like tests do, but the lint exempts only test functions.
#![allow(clippy::unwrap_used)]

#[path = "../proxy/endings.rs"]
mod endings;
#[path = "../proxy/harness.rs"]
#[expect(dead_code, reason = "shared with the `proxy` tests")]
mod harness;
#[path = "../proxy/http2.rs"]
#[expect(dead_code, reason = "shared with the `proxy` tests")]
mod http2;
mod support;

mod addresses;
mod calls;
mod impact;
mod names;
mod pass_through;
mod restarts;
mod routes;
mod samples;
mod transparency;
mod workloads;
