//! Connecting to a mesh: the connection options, the session and the command runner.

pub(crate) mod options;
pub(crate) mod runner;
pub(crate) mod session;
