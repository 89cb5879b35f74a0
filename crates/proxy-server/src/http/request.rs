//! The state of one request.

pub(crate) mod deadlines;
pub(crate) mod forwarded;
pub(crate) mod record;
pub(crate) mod target;
pub(crate) mod trusted_headers;
pub(crate) mod upload;
