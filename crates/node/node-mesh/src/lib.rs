//! A node's place in the mesh: bootstrap and membership, reports, and scheduled snapshots.

#![allow(missing_docs, reason = "items are public only for the crates above")]

pub mod backup;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
pub mod membership;
pub mod reports;
