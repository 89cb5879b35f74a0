//! The `skein.v1` control services on the client port, which the CLI calls.

mod assessor;
pub(crate) mod changes;
pub(crate) mod config;
pub(crate) mod holders;
pub(crate) mod keys;
mod manual_changes;
pub mod mesh;
mod not_judged;
mod plan;
mod precondition;
mod proposals;
mod team_status;
mod verdict;
mod warnings;
mod writer;
