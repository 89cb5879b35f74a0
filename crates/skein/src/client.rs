//! Connecting to a mesh: the connection options, credentials, the session and the command runner.

pub(crate) mod changes;
pub(crate) mod enrollment;
pub(crate) mod history;
pub(crate) mod identity;
pub(crate) mod options;
pub(crate) mod queue;
pub(crate) mod runner;
pub(crate) mod server_address;
pub(crate) mod session;
pub(crate) mod token_source;
