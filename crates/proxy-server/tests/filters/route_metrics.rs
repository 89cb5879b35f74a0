//! Tests of `route_metrics` through the proxy.
