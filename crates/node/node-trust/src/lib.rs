//! Secrets, the node's own replicated records, and the built-in CA.

#![allow(missing_docs, reason = "items are public only for the crates above")]

#[cfg(any(test, fuzzing))]
pub mod fuzz;
pub mod identity;
mod legacy;
pub mod records;
pub mod secrets;
