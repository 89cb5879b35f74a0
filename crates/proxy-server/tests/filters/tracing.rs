//! Tests of `tracing` through the proxy.
