//! The pure steps of assessing a change's impact on recent traffic.
//!
//! `proposals` decides what each node is sent. Once the nodes have replayed their samples, `verdict`
//! decides what the caller sees and whether the change goes ahead.

pub(crate) mod proposals;
pub(crate) mod verdict;
