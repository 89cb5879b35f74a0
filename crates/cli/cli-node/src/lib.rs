//! Commands that run a node or work on its data directory: `init`, `join`, `node`, `provision`,
//! `snapshot`, `recover` and `config pin`.

#![allow(missing_docs, reason = "items are public only for the crates above")]

pub mod backup;
pub mod local_config;
pub(crate) mod memory;
pub mod node;
