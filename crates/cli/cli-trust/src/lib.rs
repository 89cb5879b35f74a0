//! Commands for tokens, logins, identities, users, roles, certificates and key rotation.

#![allow(missing_docs, reason = "items are public only for the crates above")]

pub(crate) mod adopt;
pub mod auth;
pub mod ca;
pub mod cert;
pub mod context;
pub mod env;
mod fields;
pub mod gossip;
pub mod hash;
pub mod keygen;
pub mod leave;
pub mod login;
pub mod registry;
mod rotation;
pub mod service;
pub mod token;
