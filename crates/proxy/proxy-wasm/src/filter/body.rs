//! Passes a body and its trailers through the plugin.

use std::mem::take;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::StatusCode;
use proxy_filters::{BodyChunk, BodyFilter, Flag, Reply};

use super::context::HttpContext;
use super::job::Part;
use crate::abi::Direction;
use crate::state::buffer::Buffer;
use crate::state::fields::Fields;

pub(super) struct PluginBody {
    context: Rc<HttpContext>,
    direction: Direction,
    /// The `Content-Length` before the plugin saw it.
    length: Option<u64>,
    buffer_bytes_max: usize,
    /// What the plugin has released, and the next chunk of output starts with.
    output: Buffer,
    output_bytes: u64,
    /// Whether the plugin has seen the current chunk.
    is_delivered: bool,
}

impl BodyFilter for PluginBody {
    fn poll_chunk(
        &mut self,
        cx: &mut Context<'_>,
        chunk: &mut BodyChunk,
    ) -> Poll<Result<(), Box<Reply>>> {
        let (direction, waker) = (self.direction, cx.waker());
        if !self.is_delivered {
            ready!(self.context.poll_until(direction, waker, |_| true));
            self.deliver(chunk)?;
            self.is_delivered = true;
        }
        ready!(self.context.poll_until(direction, waker, |_| true));
        match self.context.poll(direction, waker, |it| !it.is_paused)? {
            Poll::Ready(()) => self.release(chunk),
            // The sender of a stream may wait for a response, so no next chunk need ever come.
            Poll::Pending if chunk.is_last || self.awaits_call() => return Poll::Pending,
            Poll::Pending => {}
        }
        self.is_delivered = false;
        chunk.data = self.output.take();
        self.output_bytes += chunk.data.len() as u64;
        Poll::Ready(self.check_length(chunk.is_last))
    }

    fn preserves_length(&self) -> bool {
        self.kept_length().is_some()
    }
}

impl PluginBody {
    pub(super) fn new(
        context: Rc<HttpContext>,
        direction: Direction,
        length: Option<u64>,
        buffer_bytes_max: usize,
    ) -> Self {
        Self {
            context,
            direction,
            length,
            buffer_bytes_max,
            output: Buffer::default(),
            output_bytes: 0,
            is_delivered: false,
        }
    }

    /// Moves the chunk into the plugin's buffer, and runs its callbacks.
    fn deliver(&mut self, chunk: &mut BodyChunk) -> Result<(), Box<Reply>> {
        let trailers = chunk.trailers.as_ref().filter(|it| !it.is_empty());
        let ends_with_data = chunk.is_last && trailers.is_none();
        let has_data = !chunk.data.is_empty();
        self.buffer(take(&mut chunk.data), ends_with_data)?;
        if has_data || ends_with_data {
            (self.context).deliver(self.direction, Part::Body, ends_with_data);
        }
        if let Some(trailers) = trailers.map(Fields::of_trailers) {
            (self.context).deliver(self.direction, Part::Trailers(trailers.into()), true);
        }
        Ok(())
    }

    /// Appends to what the plugin has paused.
    fn buffer(&mut self, data: Bytes, ends_message: bool) -> Result<(), Box<Reply>> {
        let mut stream = self.context.stream();
        let has_failed = stream.failure.is_some();
        let message = stream.message(self.direction);
        let body = message.body.get_or_insert_default();
        if !message.is_paused || has_failed {
            // It was resumed between two chunks.
            self.output.append(body.take());
        }
        let paused = body.bytes().len();
        if paused > 0 && paused + data.len() > self.buffer_bytes_max {
            stream.has_replied = true;
            return Err(too_large(self.direction));
        }
        message.body_bytes += data.len() as u64;
        body.append(data);
        if ends_message {
            // The plugin may add trailers now.
            message.trailers = Some(Fields::default());
        }
        Ok(())
    }

    fn awaits_call(&self) -> bool {
        let mut stream = self.context.stream();
        stream.calls > 0 && stream.message(self.direction).has_called
    }

    /// The `Content-Length`, if the plugin left it in place.
    fn kept_length(&self) -> Option<u64> {
        let kept = self.context.stream().message(self.direction).length();
        self.length.filter(|length| kept == Some(*length))
    }

    fn release(&mut self, chunk: &mut BodyChunk) {
        let mut stream = self.context.stream();
        let has_failed = stream.failure.is_some();
        let message = stream.message(self.direction);
        if let Some(mut body) = message.body.take() {
            self.output.append(body.take());
        }
        if let Some(trailers) = &message.trailers
            && trailers.is_edited()
            && !has_failed
        {
            chunk.trailers = Some(trailers.to_list()).filter(|it| !it.is_empty());
        }
    }

    /// A body that differs from its `Content-Length` would corrupt the connection.
    fn check_length(&self, is_last: bool) -> Result<(), Box<Reply>> {
        let Some(length) = self.kept_length() else {
            return Ok(());
        };
        let input_bytes = self.context.stream().message(self.direction).body_bytes;
        // Compared with the input, since an earlier filter may have outdated the header.
        let is_valid = match is_last {
            true => self.output_bytes == input_bytes,
            false => self.output_bytes <= input_bytes || self.output_bytes < length,
        };
        if is_valid {
            return Ok(());
        }
        let (rule, status) = ("body_length_changed", StatusCode::INTERNAL_SERVER_ERROR);
        let problem =
            "the plugin changed the length of a body; it must first remove content-length";
        self.context.fail(rule, problem);
        self.context.stream().reply = None;
        Err(Reply::reject(status, Flag::Failed, rule, "a plugin failed"))
    }
}

fn too_large(direction: Direction) -> Box<Reply> {
    let (status, flag) = match direction {
        Direction::Request => (StatusCode::PAYLOAD_TOO_LARGE, Flag::Denied),
        Direction::Response => (StatusCode::INTERNAL_SERVER_ERROR, Flag::Failed),
    };
    let message = "the body is too large for a plugin to buffer";
    Reply::reject(status, flag, "max_buffered_body", message)
}
