//! Tests of `compress` through the proxy.
