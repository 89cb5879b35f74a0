//! Commands that move config and data to and from other systems: `import`, `export` and `xds`.

#![allow(missing_docs, reason = "items are public only for the crates above")]

pub mod export;
pub mod import;
pub mod xds;
