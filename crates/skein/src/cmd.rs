//! The commands, one module per command or group of commands.
//!
//! The doc comment of a command's struct is its summary in `--help`, and `after_help` holds its
//! examples.

pub(crate) mod adopt;
pub(crate) mod auth;
pub(crate) mod authz;
pub(crate) mod backup;
pub(crate) mod cert;
pub(crate) mod completions;
pub(crate) mod config;
pub(crate) mod docker;
pub(crate) mod export;
pub(crate) mod hash;
pub(crate) mod hook;
pub(crate) mod identity;
pub(crate) mod import;
pub(crate) mod inspect;
pub(crate) mod keygen;
pub(crate) mod kv;
pub(crate) mod lock;
pub(crate) mod man;
pub(crate) mod member;
pub(crate) mod node;
pub(crate) mod plugin;
pub(crate) mod register;
pub(crate) mod render;
pub(crate) mod rollout;
pub(crate) mod run;
pub(crate) mod secret;
pub(crate) mod xds;
