//! Tests of `cors` through the proxy.
