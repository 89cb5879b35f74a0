//! Tests of `fault` through the proxy.
