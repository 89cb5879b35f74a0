//! Commands for backup and disaster recovery.

pub mod recover;
pub(crate) mod root_password;
pub mod snapshot;
