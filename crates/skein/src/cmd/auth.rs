//! Commands that manage authentication, users and roles.

pub(crate) mod role;
pub(crate) mod toggle;
pub(crate) mod user;
