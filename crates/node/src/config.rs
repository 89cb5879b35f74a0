//! The path of a config change: admission on the leader, then activation on every node.
//!
//! `admission` validates a change before it is proposed. Once it commits, a `source` yields it,
//! `reconcile` applies it to the proxy, and `persist` saves it as the last-known-good config.

pub(crate) mod admission;
pub(crate) mod cache;
pub(crate) mod persist;
pub(crate) mod reconcile;
pub(crate) mod source;
pub(crate) mod store_source;
