//! The state of one request. [`context::RequestContext`] ties it together.

pub(crate) mod client;
pub(crate) mod connection;
pub(crate) mod context;
pub(crate) mod deadlines;
mod decision;
pub(crate) mod filter_data;
pub(crate) mod forwarded;
pub(crate) mod head;
pub(crate) mod hops;
pub(crate) mod local_client;
pub(crate) mod origin;
pub(crate) mod record;
pub(crate) mod report;
mod sample;
pub(crate) mod target;
pub(crate) mod trusted_headers;
pub(crate) mod upload_state;
