//! Translates Skein's config to Envoy's resources.

mod resource;

pub use resource::{Reference, Resource, ResourceType, Resources};
