//! Commands for the store's keys and members.

#![allow(missing_docs, reason = "items are public only for the crates above")]

pub(crate) mod hook;
pub mod kv;
pub mod member;
pub mod render;
