//! Tests of the converters. All modules share one binary, so that it is linked only once.

// Test helpers also fail by panicking.
#![allow(clippy::unwrap_used)]

mod envoy_clusters;
mod envoy_filters;
mod envoy_fixtures;
mod envoy_inputs;
mod envoy_listeners;
mod envoy_routes;
mod gateway_api;
mod istio_authorization;
mod istio_routing;
mod kubernetes;
mod memory;
mod nginx;
mod nginx_apps;
mod nginx_files;
mod nginx_protections;
mod nginx_rules;
mod support;
