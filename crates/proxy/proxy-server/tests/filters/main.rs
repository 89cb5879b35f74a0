//! Tests of filters and telemetry through the proxy, with real sockets on both sides.

// Test helpers may panic like tests do, but the lint exempts only test functions.
#![allow(clippy::unwrap_used)]

#[path = "../proxy/harness.rs"]
#[expect(dead_code, reason = "shared with the `proxy` tests")]
mod harness;
#[path = "../proxy/pki.rs"]
#[expect(dead_code, reason = "shared with the `proxy` tests")]
mod pki;
mod support;

mod access_log;
mod api_key;
mod authorize;
mod basic_auth;
mod chain;
mod compress;
mod cors;
mod escaped_slashes;
mod ext_authz;
mod fault;
mod grpc_web;
mod jwt;
mod oidc;
mod rate_limit;
mod response_rewrite;
mod route_metrics;
mod tracing;
mod trusted_proxies;
mod wasm;
