//! The commands that the server sends to its workers.

use std::sync::Arc;

use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::context::Snapshot;
use crate::downstream::tcp::forwarded::ForwardRelay;
use crate::filters::FilterChanges;
use crate::net::bind::{BindAddress, ListenSocket};
use crate::net::timer::earlier;
use crate::sample::Sample;

/// The capacity of a worker's command channel.
pub(crate) const COMMANDS_MAX: usize = 16;

/// A command to a worker.
#[derive(Debug)]
pub(crate) enum Command {
    /// Apply a config.
    Apply(Apply),
    /// Send a copy of the traffic sample, if sampling is enabled.
    ReadSample(oneshot::Sender<Option<Sample>>),
    /// Serve a connection of `skein forward`.
    Forward(ForwardRelay),
    /// Take a step of the shutdown.
    Drain(DrainStep, oneshot::Sender<DrainProgress>),
    /// Close all connections, and end the thread.
    Stop(oneshot::Sender<()>),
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

/// A step of the shutdown.
#[derive(Debug, Clone, Copy)]
pub(crate) enum DrainStep {
    /// Drain the established connections until `deadline`, and any later ones until `limit`.
    Start {
        deadline: Instant,
        limit: Instant,
    },
    /// Accept only these clients, and drain the connections of the others.
    Admit(Admission),
    Report,
}

/// Whose new connections a stopping node accepts. Its own calls always reach its service port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Admission {
    None,
    /// Local callers that may be instances, and so may be serving a call.
    Local,
    /// Also other nodes.
    Services,
    /// Also edge clients, and workloads that only make calls.
    All,
}

/// What is left on one worker, or on all.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct DrainProgress {
    /// The listeners that accept connections.
    pub(crate) open: usize,
    /// The draining listeners that still have connections.
    pub(crate) draining: usize,
    /// Those of them that the last change of admission closed.
    pub(crate) newly_draining: usize,
    /// The start of the oldest request whose response has not begun.
    pub(crate) oldest_request: Option<Instant>,
}

impl DrainProgress {
    pub(crate) fn merge(self, other: Self) -> Self {
        Self {
            open: self.open + other.open,
            draining: self.draining + other.draining,
            newly_draining: self.newly_draining + other.newly_draining,
            oldest_request: earlier(self.oldest_request, other.oldest_request),
        }
    }

    pub(crate) fn is_drained(&self) -> bool {
        self.draining == 0
    }

    pub(crate) fn is_quiet(&self) -> bool {
        self.oldest_request.is_none()
    }

    /// Whether every request that started by `time` has a response.
    pub(crate) fn has_served(&self, time: Instant) -> bool {
        self.oldest_request.is_none_or(|started| started > time)
    }
}
