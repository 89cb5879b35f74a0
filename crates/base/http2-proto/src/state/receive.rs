//! Dispatches received frames, and handles DATA.

use std::mem;
use std::time::Instant;

use super::{Phase, Role, State};
use crate::error::{ConnectionError, Reason, StreamError};
use crate::frame::{
    self, CONTINUATION, DATA, END_STREAM, Frame, GOAWAY, HEADERS, PING, PRIORITY, PUSH_PROMISE,
    RST_STREAM, SETTINGS, WINDOW_UPDATE,
};

impl State {
    pub(crate) fn receive(&mut self, input: &[u8], now: &dyn Fn() -> Instant) {
        let before = self.output.uncontrolled_bytes();
        if let Err(error) = self.receive_frames(input, now) {
            self.error = Some(error);
            self.close(error.reason, StreamError::Violation(error.cause));
        }
        self.provoked_bytes += self.output.uncontrolled_bytes() - before;
        self.send_backlogs();
    }

    fn receive_frames(
        &mut self,
        mut input: &[u8],
        now: &dyn Fn() -> Instant,
    ) -> Result<(), ConnectionError> {
        if self.phase == Phase::Closed {
            return Ok(());
        }
        self.skip_preface(&mut input)?;
        // Only a frame that spans several reads is copied before it is handled.
        let mut partial = mem::take(&mut self.partial_frame);
        while !partial.is_empty() && !input.is_empty() {
            let missing = frame::frame_bytes(&partial)? - partial.len();
            let (piece, rest) = input.split_at(missing.min(input.len()));
            partial.extend_from_slice(piece);
            input = rest;
            if let Some(frame) = Frame::take(&mut &partial[..])? {
                self.on_frame(frame, now)?;
                partial = Vec::new();
            }
        }
        while self.phase != Phase::Closed
            && let Some(frame) = Frame::take(&mut input)?
        {
            self.on_frame(frame, now)?;
        }
        partial.extend_from_slice(input);
        self.partial_frame = partial;
        Ok(())
    }

    fn skip_preface(&mut self, input: &mut &[u8]) -> Result<(), ConnectionError> {
        let count = self.preface.len().min(input.len());
        match self.preface.split_off(..count) == input.split_off(..count) {
            true => Ok(()),
            false => Err(ConnectionError::protocol(
                "the connection preface is invalid",
            )),
        }
    }

    fn on_frame(
        &mut self,
        frame: Frame<'_>,
        now: &dyn Fn() -> Instant,
    ) -> Result<(), ConnectionError> {
        let invalid = |cause| Err(ConnectionError::protocol(cause));
        if !self.peer.has_arrived && frame.kind != SETTINGS {
            return invalid("the first frame is not SETTINGS");
        }
        if let Some(block) = self.partial_block.take() {
            return self.on_continuation(block, frame);
        }
        match (frame.kind, frame.stream) {
            (DATA, 1..) => self.on_data(frame, now),
            (HEADERS, 1..) => self.on_headers(frame),
            (PRIORITY, 1..) => self.on_priority(frame),
            (RST_STREAM, 1..) => self.on_reset(frame),
            (SETTINGS, 0) => self.on_settings(frame, now),
            (PING, 0) => self.on_ping(frame, now),
            (GOAWAY, 0) => self.on_goaway(frame),
            (WINDOW_UPDATE, _) => self.on_window_update(frame),
            (PUSH_PROMISE, _) => invalid("server push is disabled"),
            (CONTINUATION, _) => invalid("CONTINUATION does not follow HEADERS"),
            (..=CONTINUATION, _) => invalid("a frame has the wrong kind of stream id"),
            // RFC 9113, 4.1.
            _ => Ok(()),
        }
    }

    fn on_data(
        &mut self,
        frame: Frame<'_>,
        now: &dyn Fn() -> Instant,
    ) -> Result<(), ConnectionError> {
        let (id, length) = (frame.stream, frame.payload.len());
        let (data, end_stream) = (frame.unpadded()?, frame.has(END_STREAM));
        // Some peers send an empty frame for each flush or as a heartbeat. In bulk they are an
        // attack (CVE-2019-9518), but one response must not end the connection of other requests.
        if !data.is_empty() {
            self.empty_frames.refund();
        } else if !end_stream && self.role == Role::Server && !self.empty_frames.try_take(now()) {
            return Err(ConnectionError::overload("too many empty DATA frames"));
        }
        let key = self.stream_for(id)?;
        if !self.receive_window.try_take(length) {
            return Err(ConnectionError::flow_control(
                "DATA exceeds the connection's window",
            ));
        }
        let Some(key) = key else {
            self.release_connection(length);
            return self.on_closed_stream(id);
        };
        let stream = &mut self.streams[key];
        if stream.inbound.is_ended() {
            self.release_connection(length);
            return self.on_frame_after_end(id);
        }
        let received = match stream.inbound.window.try_take(length) {
            true => (stream.inbound.on_data(data, end_stream))
                .map_err(|error| (Reason::PROTOCOL_ERROR, error)),
            false => Err((
                Reason::FLOW_CONTROL_ERROR,
                StreamError::Violation("DATA exceeds the stream's window"),
            )),
        };
        if let Err((reason, error)) = received {
            self.release_connection(length);
            return self.stream_error(id, reason, error);
        }
        stream.inbound.unreleased += length;
        if stream.handles == 0 {
            stream.inbound.discard();
            self.release(key, length);
        } else if data.len() < length {
            self.release(key, length - data.len());
        } else {
            // With less of the window left, bytes that were consumed earlier may now be due.
            self.release_connection(0);
        }
        if !end_stream {
            self.measure(key, data.len(), now);
        }
        self.close_if_done(key);
        Ok(())
    }

    /// A frame may have been in flight when we reset its stream, but not after the peer ended it.
    pub(super) fn on_closed_stream(&mut self, id: u32) -> Result<(), ConnectionError> {
        match self.streams.take_ended_by_peer(id) {
            true => self.on_frame_after_end(id),
            false => Ok(()),
        }
    }
}
