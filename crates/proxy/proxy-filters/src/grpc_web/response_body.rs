//! Turns the messages and trailers of a gRPC response into a gRPC-Web body, without buffering.

use std::task::{Context, Poll};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use http::StatusCode;
use http_head::HeaderList;

use super::media_type::Format;
use crate::api::body::{BodyChunk, BodyFilter};
use crate::api::reply::{Flag, Reply};

/// A frame starts with a byte of flags and a 32-bit length.
const PREFIX_BYTES: usize = 5;
const TRAILERS_FLAG: u8 = 0x80;

/// The body filter of one response.
pub(super) struct ResponseEncoder {
    position: FramePosition,
    text: Option<TextEncoder>,
}

impl ResponseEncoder {
    pub(super) fn new(format: Format) -> Self {
        Self {
            position: FramePosition::default(),
            text: (format == Format::Text).then(TextEncoder::default),
        }
    }

    /// Fails if the body ends inside a message: the client would read the trailers as its rest.
    pub(super) fn encode(&mut self, chunk: &mut BodyChunk) -> Option<()> {
        let (mut rest, mut encoded) = (&chunk.data[..], String::new());
        while !rest.is_empty() {
            let part = self.position.advance(&mut rest);
            if let Some(text) = &mut self.text {
                text.encode(part, self.position.is_between_frames(), &mut encoded);
            }
        }
        if chunk.is_last && !self.position.is_between_frames() {
            return None;
        }
        let trailers = chunk.trailers.take().as_ref().map(trailers_frame);
        if self.text.is_some() {
            BASE64_STANDARD.encode_string(trailers.unwrap_or_default(), &mut encoded);
            chunk.data = encoded.into();
        } else if let Some(frame) = trailers {
            chunk.data = [&chunk.data[..], &frame].concat().into();
        }
        Some(())
    }
}

impl BodyFilter for ResponseEncoder {
    fn poll_chunk(
        &mut self,
        _: &mut Context<'_>,
        chunk: &mut BodyChunk,
    ) -> Poll<Result<(), Box<Reply>>> {
        Poll::Ready(self.encode(chunk).ok_or_else(|| {
            let reason = "the response ends inside a message";
            Reply::reject(StatusCode::BAD_GATEWAY, Flag::Failed, reason, reason)
        }))
    }
}

fn trailers_frame(trailers: &HeaderList) -> Vec<u8> {
    let mut fields = Vec::new();
    for (name, value) in trailers {
        for part in [name.as_str().as_bytes(), b":", value.as_bytes(), b"\r\n"] {
            fields.extend_from_slice(part);
        }
    }
    let length = u32::try_from(fields.len()).expect("the size of trailers is limited");
    [&[TRAILERS_FLAG][..], &length.to_be_bytes(), &fields].concat()
}

/// Follows the boundaries of the frames in a body.
#[derive(Default)]
struct FramePosition {
    prefix_read: usize,
    /// The bytes of the message still to come, once its prefix is complete.
    remaining: u32,
}

impl FramePosition {
    fn is_between_frames(&self) -> bool {
        self.prefix_read == 0
    }

    /// Takes what belongs to the current frame from the start of `data`.
    fn advance<'a>(&mut self, data: &mut &'a [u8]) -> &'a [u8] {
        let prefix = data.len().min(PREFIX_BYTES - self.prefix_read);
        for byte in &data[..prefix] {
            // The fifth byte shifts the flags out.
            self.remaining = (self.remaining << 8) | u32::from(*byte);
        }
        self.prefix_read += prefix;
        let message = (data.len() - prefix).min(self.remaining as usize);
        self.remaining -= message as u32;
        if self.prefix_read == PREFIX_BYTES && self.remaining == 0 {
            self.prefix_read = 0;
        }
        let (part, rest) = data.split_at(prefix + message);
        *data = rest;
        part
    }
}

/// Pads each frame, so that the client can decode a message without waiting for the next.
#[derive(Default)]
struct TextEncoder {
    /// Up to two bytes of an incomplete group.
    partial: Vec<u8>,
}

impl TextEncoder {
    fn encode(&mut self, part: &[u8], ends_frame: bool, output: &mut String) {
        let data = [&self.partial[..], part].concat();
        let held = if ends_frame { 0 } else { data.len() % 3 };
        let (groups, partial) = data.split_at(data.len() - held);
        BASE64_STANDARD.encode_string(groups, output);
        partial.clone_into(&mut self.partial);
    }
}
