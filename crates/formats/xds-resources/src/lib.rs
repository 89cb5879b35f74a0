//! Translates Skein's config to Envoy's resources, for the xDS server and `skein export envoy`.
//!
//! The crate is pure. Each translation produces Envoy's JSON form, which an export prints and
//! `wire` encodes. A feature that the client cannot express is reported as [`Unsupported`]; if it
//! protects or routes traffic, the smallest enclosing route or listener refuses that traffic.
//!
//! | module | contents |
//! |---|---|
//! | `resource`, `wire` | encoded resources, and the encoder |
//! | `context`, `json`, `regex` | what all translations share |
//! | `matching`, `headers`, `tls`, `access_log`, `tracing` | one feature each |
//! | `cluster`, `endpoints` | CDS and EDS |
//! | `filter`, `route`, `route_config` | RDS |
//! | `listener` | LDS |
//! | `grpc` | the subset that proxyless gRPC clients accept |
//! | `translator`, `export` | a whole config: as dynamic resources, and as a static file |

mod access_log;
mod cluster;
mod context;
mod endpoints;
mod export;
mod filter;
mod forwarded;
mod grpc;
mod headers;
mod json;
mod listener;
mod matching;
mod regex;
mod resource;
mod route;
mod route_config;
mod tls;
mod tracing;
mod translator;
mod wire;

pub use context::{Credentials, Flavor, KeyPair, Unsupported};
pub use endpoints::{Health, endpoints};
pub use export::{Export, export};
pub use grpc::grpc_listener;
pub use json::to_yaml;
pub use regex::REGEX_PROGRAM_SIZE_MAX;
pub use resource::{Reference, Resource, ResourceType, Resources};
pub use translator::{Translation, Translator};
