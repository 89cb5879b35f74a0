//! Meshes with the built-in CA.

pub(crate) mod access;
mod admin_port;
mod adoption;
mod agents;
mod anchor;
mod cells;
mod fleet;
mod gossip;
mod joining;
mod link;
mod logins;
mod membership;
mod provisioning;
mod removal;
mod rotation;
