//! The path of a config change: admission on the leader, then activation on every node.
//!
//! `admission` validates a change before it is proposed. Once it commits, a `source` yields it,
//! `node-proxy` applies it, and `persist` saves it as the last-known-good config.
//! `history` records each version, `staging` holds one back during a roll-out, `safety` quarantines
//! one that crashes this node, and `plugins` manages the modules that a config refers to.
//! `migration` brings config that an earlier release stored to the current defaults, and `migrator`
//! commits the result.

#![allow(missing_docs, reason = "items are public only for the crates above")]

pub mod admission;
pub mod boundary;
pub mod cache;
pub mod first_version;
pub mod history;
pub mod kept;
pub mod key_policy;
pub mod migration;
pub mod migrator;
pub mod persist;
pub mod plugins;
pub mod safety;
pub mod scope;
pub mod source;
pub mod staging;
pub mod store_source;
