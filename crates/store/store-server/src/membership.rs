//! The members of the store cluster: joining, changes, the autopilot and the cluster version.

pub(crate) mod autopilot;
pub(crate) mod changes;
pub(crate) mod cluster_version;
pub(crate) mod downgrade;
pub(crate) mod duplicate;
pub(crate) mod join_client;
pub(crate) mod join_handler;
pub(crate) mod removal;
