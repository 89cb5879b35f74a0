//! Local replies.

pub(crate) mod direct;
pub(crate) mod reason;
