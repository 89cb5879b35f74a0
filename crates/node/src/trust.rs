//! Secrets, the node's own replicated records, and the built-in CA.

pub(crate) mod identity;
pub(crate) mod records;
pub(crate) mod secrets;
