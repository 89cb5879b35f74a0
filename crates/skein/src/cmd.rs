//! The commands, one folder per group.

pub(crate) mod auth;
pub(crate) mod backup;
pub(crate) mod config;
pub(crate) mod inspect;
pub(crate) mod keygen;
pub(crate) mod kv;
pub(crate) mod member;
pub(crate) mod node;
pub(crate) mod register;
pub(crate) mod secret;
