//! Bootstrapping the store cluster, changing its members and upgrading them.

pub(crate) mod bootstrap;
pub(crate) mod changes;
pub(crate) mod upgrade;
