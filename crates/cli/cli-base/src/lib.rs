//! What every command uses: the connection to a mesh, output, errors and prompts.
//!
//! The commands are in the other `cli-*` crates. The doc comment of a command's struct is its summary
//! in `--help`, and `after_help` holds its examples.

#![allow(missing_docs, reason = "items are public only for the crates above")]

pub mod client;
pub mod error;
pub mod output;
#[cfg(target_os = "linux")]
pub mod parent;
pub mod prompt;
