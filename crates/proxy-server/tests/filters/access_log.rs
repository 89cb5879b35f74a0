//! Tests of `access_log` through the proxy.
