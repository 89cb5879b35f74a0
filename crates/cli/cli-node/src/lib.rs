//! Commands that run a node or rebuild its data directory: `init`, `join`, `node`, `provision`,
//! `snapshot` and `recover`.

#![allow(missing_docs, reason = "items are public only for the crates above")]

pub mod backup;
pub(crate) mod memory;
pub mod node;
