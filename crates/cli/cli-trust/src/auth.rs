//! Commands that manage authentication, users and roles.

mod report;
pub mod role;
pub mod toggle;
pub mod user;
