//! Snapshots, restore and disaster recovery.

mod recovery;
mod snapshots;
