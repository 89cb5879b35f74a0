//! Tests of `jwt` through the proxy.
