//! Moves the streams' messages to the output.
//!
//! Heads go there at once. So does data while there is capacity and no other stream waits. Otherwise
//! it joins its stream's backlog, and the streams take turns of one frame each.

use std::borrow::Cow;

use bytes::Buf;
use http::{Method, StatusCode};
use http_head::HeaderList;

use super::inbound::Expected;
use super::{Phase, State};
use crate::error::StreamError;
use crate::frame::{FRAME_BYTES_MAX, U31_MAX};
use crate::hpack::FieldWriter;
use crate::message::RequestLine;

impl State {
    /// Opens a stream, and returns its key.
    pub(crate) fn send_request(
        &mut self,
        line: RequestLine<'_>,
        end_stream: bool,
        write: impl FnOnce(&mut FieldWriter<'_>),
    ) -> Result<usize, StreamError> {
        let is_full = self.streams.open_count() >= self.peer.streams_max as usize;
        if self.phase != Phase::Open || is_full || self.last_opened == U31_MAX {
            return Err(StreamError::NotProcessed);
        }
        self.last_opened = (self.last_opened + 1) | 1;
        let key = self.insert_stream(Expected::Response(line.method.clone()));
        self.streams[key].outbound.is_ended = end_stream;
        self.output.headers(self.last_opened, end_stream, |fields| {
            fields.add_pseudo(":method", line.method.as_str());
            let has_path = line.method != Method::CONNECT || line.protocol.is_some();
            if has_path {
                fields.add_pseudo(":scheme", line.scheme);
            }
            fields.add_pseudo(":authority", line.authority);
            if has_path {
                fields.add_pseudo(":path", line.path);
            }
            if let Some(protocol) = line.protocol {
                fields.add_pseudo(":protocol", protocol);
            }
            write(fields);
        });
        self.grow_in_advance(key);
        Ok(key)
    }

    pub(crate) fn send_response(
        &mut self,
        key: usize,
        status: StatusCode,
        end_stream: bool,
        write: impl FnOnce(&mut FieldWriter<'_>),
    ) -> Result<(), StreamError> {
        self.check_writable(key)?;
        let stream = &mut self.streams[key];
        stream.outbound.is_ended = end_stream;
        self.output.headers(stream.id, end_stream, |fields| {
            fields.add_pseudo(":status", status.as_str());
            write(fields);
        });
        self.close_if_done(key);
        Ok(())
    }

    /// `data` must fit the stream's capacity.
    pub(crate) fn send_data(&mut self, key: usize, data: &[u8], end_stream: bool) {
        let stream = &mut self.streams[key];
        let outbound = &mut stream.outbound;
        outbound.is_ended = end_stream;
        let capacity = match outbound.backlog.is_empty() && self.send_queue.is_empty() {
            true => self
                .send_window
                .available()
                .min(self.output.data_capacity()),
            false => 0,
        };
        let (direct, rest) = data.split_at(data.len().min(capacity));
        self.backlog_bytes += outbound.queue(rest);
        if !direct.is_empty() || outbound.is_complete() {
            outbound.window.take(direct.len());
            self.send_window.take(direct.len());
            self.output.data(stream.id, direct, outbound.is_complete());
        }
        self.enqueue(key);
        self.close_if_done(key);
    }

    pub(crate) fn send_trailers(&mut self, key: usize, trailers: Cow<'_, HeaderList>) {
        if self.peer.rejects_trailers {
            return self.send_data(key, &[], true);
        }
        let stream = &mut self.streams[key];
        stream.outbound.is_ended = true;
        if !stream.outbound.backlog.is_empty() {
            stream.outbound.trailers = Some(Box::new(trailers.into_owned()));
            return;
        }
        self.output
            .headers(stream.id, true, |fields| fields.forward_all(&*trailers));
        self.close_if_done(key);
    }

    pub(crate) fn check_writable(&self, key: usize) -> Result<(), StreamError> {
        let stream = &self.streams[key];
        match stream.error {
            Some(error) => Err(error),
            None if stream.outbound.is_ended => Err(StreamError::Closed),
            None => Ok(()),
        }
    }

    /// Notes that `count` bytes of the output were written, and refills it once it is empty.
    pub(crate) fn advance(&mut self, count: usize) {
        self.output.advance(count);
        if self.output.unwritten().is_empty() {
            self.provoked_bytes = 0;
            self.send_backlogs();
        }
    }

    /// Frees the memory that only a busy connection needs.
    pub(crate) fn shrink(&mut self) {
        self.output.shrink();
        self.streams.shrink();
        self.incoming.shrink_to(32);
    }

    /// The body data that the streams hold: unread, or waiting for its turn in the output.
    pub(crate) fn buffered_bytes(&self) -> usize {
        self.receive_window.unread() + self.backlog_bytes
    }

    /// False if the window overflows.
    pub(super) fn adjust_send_window(&mut self, key: usize, change: i64) -> bool {
        let outbound = &mut self.streams[key].outbound;
        let is_valid = outbound.window.try_adjust(change);
        outbound.on_capacity.wake();
        self.enqueue(key);
        is_valid
    }

    fn enqueue(&mut self, key: usize) {
        let outbound = &mut self.streams[key].outbound;
        if !outbound.is_queued && !outbound.backlog.is_empty() && outbound.window.available() > 0 {
            outbound.is_queued = true;
            self.send_queue.push_back(key);
        }
    }

    pub(super) fn send_backlogs(&mut self) {
        while self.send_window.available() > 0
            && self.output.data_capacity() > 0
            && let Some(key) = self.send_queue.pop_front()
        {
            self.send_backlog_frame(key);
        }
    }

    fn send_backlog_frame(&mut self, key: usize) {
        let stream = &mut self.streams[key];
        let outbound = &mut stream.outbound;
        outbound.is_queued = false;
        let window = outbound
            .window
            .available()
            .min(self.send_window.available());
        let count = outbound.backlog.len().min(window).min(FRAME_BYTES_MAX);
        if count == 0 {
            return;
        }
        let is_last = outbound.is_ended && count == outbound.backlog.len();
        let trailers = outbound.trailers.take_if(|_| is_last);
        let end_stream = is_last && trailers.is_none();
        self.output
            .data(stream.id, &outbound.backlog[..count], end_stream);
        if let Some(trailers) = trailers {
            self.output
                .headers(stream.id, true, |fields| fields.forward_all(&*trailers));
        }
        outbound.backlog.advance(count);
        if outbound.backlog.is_empty() {
            self.backlog_bytes -= outbound.free_backlog();
        }
        outbound.window.take(count);
        self.send_window.take(count);
        outbound.on_capacity.wake();
        self.enqueue(key);
        self.close_if_done(key);
    }
}
