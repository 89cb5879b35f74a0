//! Handles to the state that the node's tasks share.
//!
//! Mutable state lives in `watch` channels. A task that changes it holds the sender, and everything
//! else holds a receiver, so a task's signature shows what it reads and what it writes.

pub(crate) mod active_config;
pub(crate) mod event_log;
pub(crate) mod feed;
pub(crate) mod hold;
pub(crate) mod images;
pub(crate) mod info;
pub(crate) mod phase;
pub(crate) mod record_cache;
pub(crate) mod records;
pub(crate) mod saved_certificates;
pub(crate) mod store;
