//! Tests of `rate_limit` through the proxy.
