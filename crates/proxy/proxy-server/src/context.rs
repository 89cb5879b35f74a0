//! The per-worker state that connections and requests run against.
//!
//! This module holds state only. The loops that drive it are in `downstream` and `runtime`.

mod active_listener;
mod client_policy;
pub(crate) mod in_flight;
pub(crate) mod listener;
mod own_listeners;
pub(crate) mod pacing;
mod parking;
pub(crate) mod routing;
pub(crate) mod worker;

pub(crate) use active_listener::{ActiveListener, ListenerRole, OutboundKind, OutboundListener};
pub(crate) use listener::WorkerListener;
pub(crate) use routing::{Routing, Snapshot};
pub(crate) use worker::{ConnectionPermit, NodeHandles, Parked, Worker};
