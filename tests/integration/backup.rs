//! Snapshots, restore and disaster recovery.

mod recovery;
mod secure_mesh;
mod snapshots;
