//! Commands for backup and disaster recovery.

pub(crate) mod recover;
pub(crate) mod root_password;
pub(crate) mod snapshot;
