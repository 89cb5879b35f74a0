//! The TLS session ticket keys that all nodes share.
//!
//! They are one record, which exists only while a listener has TLS. The leader rotates it, and
//! agents receive it in their feed. Nodes hold the plain keys only in memory.

pub mod local;
mod record;
pub mod rotation;

pub use record::{KEY, is_needed_by};
