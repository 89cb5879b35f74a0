//! Protects one node from a config that breaks it, without help from the store or other nodes.
//!
//! A new version is on probation for a minute. If the node crashes or hangs twice during that time,
//! it quarantines the version and runs the one before. The local administrator can also pin any
//! config that is on disk. This module decides what may run, and the reconciler enforces it.

pub mod digest;
mod ledger;
pub mod local;
mod pin;
pub mod restrictions;
pub mod retry;
pub mod supervisor;
