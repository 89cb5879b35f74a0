//! The path of a config change: admission on the leader, then activation on every node.

pub(crate) mod admission;
pub(crate) mod cache;
pub(crate) mod reconcile;
