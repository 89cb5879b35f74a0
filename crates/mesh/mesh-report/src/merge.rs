//! Turns the reports of several nodes into the rows of views.

mod certificates;
mod endpoints;
mod errors;
mod rates;
mod xds;

pub use certificates::certificates;
pub(crate) use endpoints::{ERRORS_MIN, SeenCauses};
pub use endpoints::{EndpointAttempts, endpoints};
pub use errors::errors;
pub use rates::{rates, samples};

pub use crate::search::Search;
pub use xds::xds;
