//! Integration tests of the proxy, with real sockets on both sides and config from YAML.

// Test helpers may panic like tests do, but the lint exempts only test functions.
#![allow(clippy::unwrap_used)]

mod bodies;
mod client_policy;
mod connection_close;
mod connection_limits;
mod connection_pool;
mod discovery;
mod dns_endpoints;
mod examples;
mod framing;
mod grpc;
mod harness;
mod headers;
mod hedging;
mod http2;
mod http2_downstream;
mod http2_errors;
mod http2_floods;
mod http2_upstream;
mod http2_upstream_failures;
mod lenient_upstreams;
mod listener_settings;
mod listeners;
mod load_balancing;
mod long_lived;
mod managed_certificates;
mod mirroring;
mod ntlm;
mod observability;
mod outlier_detection;
mod parked_connections;
mod pki;
mod protocol_matrix;
mod proxy_protocol;
mod reports;
mod requests;
mod retries;
mod retry_conditions;
mod route_actions;
mod route_drain;
mod routing;
mod service_port;
mod subsets;
mod tcp;
mod tls;
mod tls_missing;
mod tls_optional;
mod tls_passthrough;
mod transparency;
mod udp;
mod unix_sockets;
mod upgrades;
mod upstream_proxy_protocol;
mod upstream_tls;
