//! Tests of `authorize` through the proxy.
