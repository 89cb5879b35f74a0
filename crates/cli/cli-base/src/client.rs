//! Connecting to a mesh: the connection options, credentials, the session and the command runner.

pub mod changes;
mod cut_off;
pub mod enrollment;
mod explain;
pub mod history;
pub mod identity;
pub mod keys;
pub mod mesh;
pub mod options;
pub mod outage;
pub mod queue;
pub mod quorum;
pub mod recovery_key;
pub mod runner;
pub mod server_address;
pub mod session;
pub mod token_source;
pub mod views;
