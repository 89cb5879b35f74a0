//! Commands that manage config resources.

#![allow(missing_docs, reason = "items are public only for the crates above")]

pub mod apply;
pub mod authz;
mod changes;
pub mod diff;
pub mod documents;
pub mod edit;
mod editor;
pub mod history;
mod instances;
pub(crate) mod manifest;
pub mod plugin;
pub mod raw_write;
mod report;
pub mod resources;
pub mod rollback;
pub mod secret;
pub(crate) mod selector;
pub(crate) mod submit;
pub mod validate;
mod wait;

pub use proxy_config::Kind;
