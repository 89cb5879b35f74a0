//! The per-worker state that connections and requests run against.

pub(crate) mod client_policy;
pub(crate) mod in_flight;
pub(crate) mod listener;
pub(crate) mod pacing;
pub(crate) mod parking;
pub(crate) mod routing;
pub(crate) mod worker;

pub(crate) use listener::{ActiveListener, CloseCommand, WorkerListener};
pub(crate) use routing::{Routing, Snapshot};
pub(crate) use worker::{
    Apply, COMMANDS_MAX, CONNECTIONS_MAX, Command, ConnectionPermit, Parked, Worker, WorkerStart,
};
