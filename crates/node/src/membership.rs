//! Bootstrapping the store cluster, joining it and staying a member.

pub(crate) mod bootstrap;
pub(crate) mod generation;
pub(crate) mod known_peers;
pub(crate) mod record;
pub(crate) mod rejoin;
