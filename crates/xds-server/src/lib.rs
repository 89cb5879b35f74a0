//! The xDS server: Envoy's aggregated discovery service, state-of-the-world and delta.
