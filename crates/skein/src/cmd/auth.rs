//! Commands that manage authentication, users and roles.

mod report;
pub(crate) mod role;
pub(crate) mod toggle;
pub(crate) mod user;
