//! The HTTP client for the proxy's own requests: key sets, authorization checks and trace exports.

mod message;

pub use message::{Error, Limits, Response};
