//! Snapshots, restore and disaster recovery.

mod defaults;
mod recovery;
mod recovery_key;
mod secure_mesh;
mod snapshots;
