//! Backups and disaster recovery: archives, restoring from one, and forcing a new store cluster
//! from a surviving member's data directory.

pub(crate) mod archive;
pub(crate) mod recover;
pub(crate) mod restore;
