//! Building blocks that every request uses: deadlines, response headers and conversions.

pub(crate) mod context;
pub(crate) mod deadline;
pub(crate) mod error;
pub(crate) mod header;
pub(crate) mod held;
pub(crate) mod offload;
pub(crate) mod rejected;
pub(crate) mod require_leader;
pub(crate) mod response;
pub(crate) mod write_id;
