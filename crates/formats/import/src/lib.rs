//! Converts the config of nginx, Envoy, Istio and the Gateway API to Skein's. The crate does no I/O.
//!
//! Two rules hold whatever a converter does. Every field of the input is either read or reported,
//! because `field` records what was read. And the result is a valid config, because `output`
//! validates it with the proxy's own code, and makes what is invalid refuse requests.

mod convert;
mod cookie;
mod envoy;
mod field;
mod finding;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod gateway_api;
mod istio;
mod kubernetes;
mod nginx;
mod options;
mod output;
mod source;
mod value;

pub use convert::{Conversion, convert};
pub use finding::{Finding, Impact, report_lines};
pub use nginx::{Environment, FileSystem, convert_nginx};
pub use options::{Options, Product};
pub use output::NO_RESOURCES;
