//! What each node reports about its traffic and health, and the merged views of it.
//!
//! This crate does no I/O. Nodes of different versions exchange these types as JSON, so every field
//! has a default and unknown fields are ignored.

pub mod cause;
mod digest;
pub mod doctor;
pub mod event;
pub mod impact;
pub mod merge;
mod namespace;
pub mod problem;
pub mod quorum;
pub mod report;
pub mod scope;
mod search;
pub mod sites;
pub mod tracker;
pub mod view;
pub mod voter;
