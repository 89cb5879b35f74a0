//! Translates Skein's config to Envoy's resources.
