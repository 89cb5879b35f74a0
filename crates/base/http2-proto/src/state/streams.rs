//! The streams of a connection, from open to closed.
//!
//! A stream is open until both directions have ended or it has failed. It stays in memory until it
//! is closed and its last handle is dropped.

use std::collections::VecDeque;
use std::ops::{Index, IndexMut};
use std::task::Poll;

use bytes::Bytes;
use slab::Slab;

use super::inbound::{Expected, Inbound};
use super::outbound::Outbound;
use super::{Role, State};
use crate::error::{ConnectionError, Reason, StreamError};

/// A table for more streams than this is freed when the connection becomes idle.
const IDLE_STREAMS_MAX: usize = 16;
/// How many closed streams are remembered. Frames for older ones are ignored.
const ENDED_STREAMS_MAX: usize = 16;

/// One stream.
#[derive(Debug)]
pub(crate) struct StreamState {
    pub(super) id: u32,
    pub(crate) handles: usize,
    pub(super) is_open: bool,
    pub(crate) error: Option<StreamError>,
    pub(crate) inbound: Inbound,
    pub(crate) outbound: Outbound,
}

impl StreamState {
    /// See [`crate::Stream::poll_data`].
    #[inline]
    pub(crate) fn next_data(&mut self) -> Poll<Result<Option<Bytes>, StreamError>> {
        match (self.inbound.take_data(), self.error) {
            (Some(data), _) => Poll::Ready(Ok(Some(data))),
            _ if self.inbound.is_ended() => Poll::Ready(Ok(None)),
            (None, Some(error)) => Poll::Ready(Err(error)),
            (None, None) => Poll::Pending,
        }
    }
}

/// The streams, by key.
#[derive(Debug, Default)]
pub(crate) struct Streams {
    all: Slab<StreamState>,
    /// The id and key of each open stream, in ascending order of id.
    open: VecDeque<(u32, usize)>,
    /// The number of open streams without a handle, which are sending their backlog.
    pub(crate) detached: usize,
    /// The ids of the last closed streams that the peer had ended or reset, newest first.
    ended_by_peer: VecDeque<u32>,
}

impl Streams {
    pub(crate) fn open_count(&self) -> usize {
        self.open.len()
    }

    pub(super) fn find_open(&self, id: u32) -> Option<usize> {
        self.position(id).map(|at| self.open[at].1)
    }

    pub(super) fn newest_open(&self) -> Option<(u32, usize)> {
        self.open.back().copied()
    }

    pub(super) fn open_keys(&self) -> Vec<usize> {
        self.open.iter().map(|(_, key)| *key).collect()
    }

    /// Whether the peer is known to have ended this closed stream. It is true at most once.
    pub(super) fn take_ended_by_peer(&mut self, id: u32) -> bool {
        let at = self.ended_by_peer.iter().position(|ended| *ended == id);
        at.and_then(|at| self.ended_by_peer.remove(at)).is_some()
    }

    pub(super) fn shrink(&mut self) {
        if self.all.is_empty() && self.all.capacity() > IDLE_STREAMS_MAX {
            self.all = Slab::new();
        }
    }

    #[inline]
    fn position(&self, id: u32) -> Option<usize> {
        // Ids rise by two, and streams mostly close in their order.
        let guess = (id.checked_sub(self.open.front()?.0)? / 2) as usize;
        if self.open.get(guess).is_some_and(|(found, _)| *found == id) {
            return Some(guess);
        }
        self.open.binary_search_by_key(&id, |(id, _)| *id).ok()
    }
}

impl Index<usize> for Streams {
    type Output = StreamState;

    #[inline]
    fn index(&self, key: usize) -> &StreamState {
        &self.all[key]
    }
}

impl IndexMut<usize> for Streams {
    #[inline]
    fn index_mut(&mut self, key: usize) -> &mut StreamState {
        &mut self.all[key]
    }
}

impl State {
    /// Opens the stream `last_opened` with one handle, and returns its key.
    pub(super) fn insert_stream(&mut self, expected: Expected) -> usize {
        let key = self.streams.all.insert(StreamState {
            id: self.last_opened,
            handles: 1,
            is_open: true,
            error: None,
            inbound: Inbound::new(expected, self.config.stream_window),
            outbound: Outbound::new(self.peer.initial_window),
        });
        self.streams.open.push_back((self.last_opened, key));
        key
    }

    /// The key of the stream that a frame is for; `None` if that is closed.
    pub(super) fn stream_for(&self, id: u32) -> Result<Option<usize>, ConnectionError> {
        if id.is_multiple_of(2) || id > self.last_opened {
            return Err(ConnectionError::protocol(
                "a frame is for a stream that was never opened",
            ));
        }
        Ok(self.streams.find_open(id))
    }

    /// Closes a stream if both directions have ended, or if nothing more can happen on it.
    pub(super) fn close_if_done(&mut self, key: usize) {
        let stream = &self.streams[key];
        let (is_sent, is_received) = (stream.outbound.is_complete(), stream.inbound.is_ended());
        if !stream.is_open {
            return;
        }
        if is_sent && is_received {
            return self.close_stream(key);
        }
        if stream.handles > 0 {
            return;
        }
        // A message that its writer has finished is delivered, unless its response is not wanted.
        let is_delivering = stream.outbound.is_ended && (self.role == Role::Server || is_received);
        match (is_delivering, is_sent) {
            (true, false) => {}
            // The rest of the request is not needed (RFC 9113, 8.1).
            (true, true) => self.reset(key, Reason::NO_ERROR, StreamError::Closed),
            (false, _) => self.reset(key, Reason::CANCEL, StreamError::Closed),
        }
    }

    /// Sends RST_STREAM if the stream is still open.
    pub(crate) fn reset(&mut self, key: usize, reason: Reason, error: StreamError) {
        if self.streams[key].is_open {
            self.output.reset(self.streams[key].id, reason);
            self.fail_stream(key, error);
        }
    }

    /// Resets a stream because of the peer's error (RFC 9113, 5.4.2).
    pub(super) fn stream_error(
        &mut self,
        id: u32,
        reason: Reason,
        error: StreamError,
    ) -> Result<(), ConnectionError> {
        self.stream_errors += 1;
        // A server can cause errors only on the streams that its client opens.
        if self.role == Role::Server && self.stream_errors > self.config.floods.stream_errors {
            return Err(ConnectionError::overload("too many stream errors"));
        }
        self.output.reset(id, reason);
        if let Some(key) = self.streams.find_open(id) {
            self.fail_stream(key, error);
        }
        Ok(())
    }

    /// Handles DATA or HEADERS on a stream that the peer has ended (RFC 9113, 5.1).
    pub(super) fn on_frame_after_end(&mut self, id: u32) -> Result<(), ConnectionError> {
        let error = StreamError::Violation("a frame follows the end of its stream");
        self.stream_error(id, Reason::STREAM_CLOSED, error)
    }

    /// Closes an open stream, and discards its backlog.
    pub(super) fn fail_stream(&mut self, key: usize, error: StreamError) {
        let stream = &mut self.streams[key];
        stream.error = Some(error);
        self.backlog_bytes -= stream.outbound.free_backlog();
        stream.inbound.wakeup.wake();
        stream.outbound.on_capacity.wake();
        stream.outbound.on_error.wake();
        if std::mem::take(&mut stream.outbound.is_queued) {
            self.send_queue.retain(|queued| *queued != key);
        }
        self.close_stream(key);
    }

    fn close_stream(&mut self, key: usize) {
        let streams = &mut self.streams;
        let stream = &mut streams.all[key];
        stream.is_open = false;
        let id = stream.id;
        if stream.inbound.is_ended() || matches!(stream.error, Some(StreamError::Reset(_))) {
            streams.ended_by_peer.truncate(ENDED_STREAMS_MAX - 1);
            streams.ended_by_peer.push_front(id);
        }
        if let Some(at) = streams.position(id) {
            streams.open.remove(at);
        }
        if streams[key].handles == 0 {
            streams.all.remove(key);
            streams.detached -= 1;
        }
        self.close_if_drained();
    }

    #[inline]
    pub(crate) fn drop_handle(&mut self, key: usize) {
        let stream = &mut self.streams[key];
        stream.handles -= 1;
        if stream.handles == 0 {
            self.drop_last_handle(key);
        }
    }

    fn drop_last_handle(&mut self, key: usize) {
        let stream = &mut self.streams[key];
        let has_loan = stream.inbound.loan > 0;
        if has_loan {
            self.growth.set_stream_loan(&mut stream.inbound.loan, 0);
        }
        let unreleased = std::mem::take(&mut stream.inbound.unreleased);
        if stream.is_open {
            stream.inbound.discard();
            self.streams.detached += 1;
            self.close_if_done(key);
        } else {
            self.streams.all.remove(key);
        }
        if has_loan || unreleased > 0 {
            self.release_connection(unreleased);
        }
    }
}
