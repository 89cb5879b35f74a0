//! Snapshots, restore and disaster recovery.

pub(crate) mod recovery;
pub(crate) mod snapshots;
