//! The commands that the server sends to its workers.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use crate::context::Snapshot;
use crate::filters::FilterChanges;
use crate::net::bind::{BindAddress, ListenSocket};

/// The capacity of a worker's command channel.
pub(crate) const COMMANDS_MAX: usize = 16;

/// A command to a worker.
#[derive(Debug)]
pub(crate) enum Command {
    /// Apply a config.
    Apply(Apply),
    /// Close all listeners, give in-flight work the timeout to finish, and stop.
    Drain {
        drain_timeout: Duration,
        done: oneshot::Sender<()>,
    },
}

/// A config and the listener changes that go with it.
#[derive(Debug)]
pub(crate) struct Apply {
    pub(crate) snapshot: Arc<Snapshot>,
    pub(crate) filters: Arc<FilterChanges>,
    /// This worker's newly bound sockets.
    pub(crate) open: Vec<(BindAddress, ListenSocket)>,
    /// The addresses to stop listening on.
    pub(crate) close: Vec<BindAddress>,
    /// The addresses that new listeners are waiting for. UDP sessions still draining there are
    /// aborted.
    pub(crate) awaited: Vec<BindAddress>,
    /// Signalled when this worker has applied the config.
    pub(crate) done: oneshot::Sender<()>,
}
