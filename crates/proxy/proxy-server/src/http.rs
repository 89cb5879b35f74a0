//! The HTTP request pipeline: everything between a parsed request head and its access log line.
//!
//! Start reading at [`pipeline`]. Each module imports only those before it in this list:
//!
//! - [`reply`]: responses that Skein generates itself.
//! - [`request`]: the context, deadlines and record of one request.
//! - [`filter`]: the filter chain and the built-in filters.
//! - [`error_page`]: replaces the bodies of errors.
//! - [`forward`]: attempts, retries, hedging, mirroring and tunnels.
//! - [`files`]: responses from static files.
//! - [`trace`]: the span of a request.
//! - [`pipeline`]: runs the above in order.
//! - [`inbound`]: takes the place of the pipeline for calls that arrive at the service port.

mod error_page;
mod files;
pub(crate) mod filter;
pub(crate) mod forward;
pub(crate) mod inbound;
pub(crate) mod pipeline;
pub(crate) mod reply;
pub(crate) mod request;
mod trace;

pub(crate) use forward::affinity::address_key;
pub(crate) use forward::explain::explain_hash_key;
#[cfg(any(test, fuzzing))]
pub(crate) use {
    forward::affinity::check_client_identity, request::target::check_target_round_trip,
};
