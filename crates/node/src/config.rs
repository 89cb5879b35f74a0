//! The path of a config change: admission on the leader, then activation on every node.
//!
//! `admission` validates a change before it is proposed. Once it commits, a `source` yields it,
//! `reconcile` applies it to the proxy, and `persist` saves it as the last-known-good config.
//! `history` records each version, `staging` holds one back during a roll-out, `safety` quarantines
//! one that crashes this node, and `plugins` manages the modules that a config refers to.
//! `impact` predicts what a change would do to recent traffic.

pub(crate) mod admission;
pub(crate) mod cache;
pub(crate) mod edition;
pub(crate) mod history;
pub(crate) mod impact;
pub(crate) mod persist;
pub(crate) mod plugins;
pub(crate) mod reconcile;
pub(crate) mod safety;
pub(crate) mod source;
pub(crate) mod staging;
pub(crate) mod store_source;
