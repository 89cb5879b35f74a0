//! The services on the client, peer and admin ports.

#![allow(missing_docs, reason = "items are public only for the crates above")]

pub mod admin_pages;
pub mod control;
pub mod ports;
mod readiness;
