//! Commands that manage the members of the store cluster.

pub(crate) mod change;
pub(crate) mod downgrade;
pub(crate) mod list;
