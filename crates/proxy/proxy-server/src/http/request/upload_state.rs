//! The progress of a request body, shared between its upload and the code that runs beside it.

use std::cell::Cell;

use tokio::time::Instant;

use crate::net::timer::Progress;
use crate::protocol::message::Framing;
use crate::stats::instances::CallKind;

/// The side that an upload is waiting for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WaitingFor {
    Client,
    Upstream,
}

/// How far the upload of a request has come.
#[derive(Debug)]
pub(crate) struct UploadState {
    /// When the request head arrived.
    pub(crate) started: Instant,
    /// When the last byte of the request was read from the client.
    pub(crate) completed: Cell<Option<Instant>>,
    /// The whole request was handed to the upstream of the current attempt. Otherwise that
    /// connection cannot be reused, whatever the response.
    pub(crate) is_delivered: Cell<bool>,
    pub(crate) waiting_for: Cell<WaitingFor>,
    /// When data last moved, in either direction.
    pub(crate) progress: Progress,
    /// Bytes of body read so far.
    pub(crate) received: Cell<u64>,
    /// Everything read so far is buffered, so that a retry can send it again.
    pub(crate) is_replayable: Cell<bool>,
    /// The same for a request that was refused or met a closed connection, which may be larger.
    pub(crate) is_resendable: Cell<bool>,
    /// A response has been accepted, so no attempt follows.
    pub(crate) is_last_attempt: Cell<bool>,
    /// 100 Continue was sent to the client.
    pub(crate) has_sent_continue: Cell<bool>,
    /// A service instance has accepted a tunnel.
    pub(crate) is_tunnel: Cell<bool>,
    /// A service instance has begun an event stream or a gRPC response, without a length.
    pub(crate) is_stream: Cell<bool>,
}

impl UploadState {
    /// The state of a request whose head arrived at `started`.
    pub(crate) fn new(framing: Framing, started: Instant) -> Self {
        Self {
            started,
            completed: Cell::new((framing == Framing::Empty).then_some(started)),
            is_delivered: Cell::new(false),
            waiting_for: Cell::new(WaitingFor::Client),
            progress: Progress::new(started),
            received: Cell::new(0),
            is_replayable: Cell::new(true),
            is_resendable: Cell::new(true),
            is_last_attempt: Cell::new(false),
            has_sent_continue: Cell::new(false),
            is_tunnel: Cell::new(false),
            is_stream: Cell::new(false),
        }
    }

    /// Whether the whole request has been read from the client.
    pub(crate) fn is_complete(&self) -> bool {
        self.completed.get().is_some()
    }

    /// What is known so far about how a call to a service instance will end.
    pub(crate) fn call_kind(&self, is_grpc: bool, has_grpc_deadline: bool) -> CallKind {
        let may_be_endless = if is_grpc {
            // A unary call may send its headers early, but ends right after its only message.
            let has_message = self.is_stream.get() && self.progress.has_response_data.get();
            !has_grpc_deadline && (has_message || self.awaits_client())
        } else {
            self.is_stream.get()
        };
        if self.is_tunnel.get() {
            CallKind::Tunnel
        } else if may_be_endless {
            CallKind::Stream
        } else if self.progress.has_response_data.get() {
            CallKind::Responding
        } else if self.awaits_client() {
            CallKind::Request
        } else {
            CallKind::Waiting
        }
    }

    /// Whether the upload is waiting for more of the body from the client.
    pub(crate) fn awaits_client(&self) -> bool {
        !self.is_complete() && self.waiting_for.get() == WaitingFor::Client
    }
}
