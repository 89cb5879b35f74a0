//! The transport of an attempt, which it keeps when it moves into a race.

use proxy_trace::Trace;
use tokio::time::Instant;

use crate::cluster::{Connection, StreamSlot};
use crate::protocol::http2::Http2ResponseReader;

/// The transport of an attempt.
#[derive(Debug)]
pub(super) enum Opened {
    Http1(Box<Connection>),
    Http2(StreamSlot),
    /// For CONNECT to a Cluster.
    Tcp(Box<Connection>),
}

/// What an attempt needs to go on waiting. Its request has been sent completely.
#[derive(Debug)]
pub(super) struct Suspended {
    /// For HTTP/2.
    pub(super) stream: Option<Http2ResponseReader>,
    pub(super) opened: Opened,
    pub(super) started: Instant,
    pub(super) span: Option<SuspendedSpan>,
}

/// The span of a suspended attempt, which ends only with the race.
#[derive(Debug, Clone, Copy)]
pub(super) struct SuspendedSpan {
    pub(super) trace: Trace,
    pub(super) started: Instant,
}
