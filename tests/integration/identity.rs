//! Meshes with the built-in CA.

mod access;
mod adoption;
mod agents;
mod gossip;
mod joining;
mod logins;
mod membership;
mod rotation;
