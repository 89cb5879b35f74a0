//! Tests of `api_key` through the proxy.
