//! Handles to the state that the node's tasks share.

pub(crate) mod images;
pub(crate) mod store;
