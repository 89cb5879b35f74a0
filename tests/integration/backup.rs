//! Snapshots, restore and disaster recovery.

mod recovery;
mod recovery_key;
mod secure_mesh;
mod snapshots;
