//! The commands of a mesh with the built-in CA: tokens, logins, identities and key rotation.

pub(crate) mod ca;
pub(crate) mod context;
pub(crate) mod env;
mod fields;
pub(crate) mod gossip;
pub(crate) mod leave;
pub(crate) mod login;
pub(crate) mod registry;
mod rotation;
pub(crate) mod service;
pub(crate) mod token;
