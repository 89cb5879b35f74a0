//! Tests of `chain` through the proxy.
