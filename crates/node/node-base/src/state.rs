//! Handles to the state that the node's tasks share.
//!
//! Mutable state lives in `watch` channels. A task that changes it holds the sender, and everything
//! else holds a receiver, so a task's signature shows what it reads and what it writes.

pub mod active_config;
pub mod event_log;
pub mod feed;
pub mod hold;
pub mod images;
pub mod info;
pub mod phase;
pub mod record_cache;
pub mod records;
pub mod saved_certificates;
pub mod stamp;
pub mod store;
