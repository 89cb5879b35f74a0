//! Tests of `basic_auth` through the proxy.
