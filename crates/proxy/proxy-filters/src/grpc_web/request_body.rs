//! Decodes a request body in the text format.

use std::task::{Context, Poll};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use http::StatusCode;

use crate::api::body::{BodyChunk, BodyFilter};
use crate::api::reply::{Flag, Reply};

/// Decodes base64 as it arrives. A client may pad each piece that it flushes.
#[derive(Default)]
pub(super) struct TextDecoder {
    /// Up to three characters of an incomplete group.
    partial: Vec<u8>,
}

impl TextDecoder {
    pub(super) fn decode(&mut self, input: &[u8], is_last: bool) -> Option<Vec<u8>> {
        let mut text = std::mem::take(&mut self.partial);
        text.extend_from_slice(input);
        // The `base64` command wraps its lines.
        text.retain(|byte| !matches!(byte, b'\r' | b'\n'));
        let (mut groups, partial) = text.split_at(text.len() - text.len() % 4);
        let mut output = Vec::with_capacity(groups.len() / 4 * 3);
        while !groups.is_empty() {
            let padded = groups
                .as_chunks::<4>()
                .0
                .iter()
                .position(|group| group[3] == b'=');
            let (piece, rest) = groups.split_at(padded.map_or(groups.len(), |it| (it + 1) * 4));
            BASE64_STANDARD.decode_vec(piece, &mut output).ok()?;
            groups = rest;
        }
        self.partial = partial.to_vec();
        (partial.is_empty() || !is_last).then_some(output)
    }
}

impl BodyFilter for TextDecoder {
    fn poll_chunk(
        &mut self,
        _: &mut Context<'_>,
        chunk: &mut BodyChunk,
    ) -> Poll<Result<(), Box<Reply>>> {
        let decoded = self.decode(&chunk.data, chunk.is_last).ok_or_else(|| {
            let message = "the body of this grpc-web-text request is not valid base64";
            Reply::reject(
                StatusCode::BAD_REQUEST,
                Flag::Denied,
                "invalid base64",
                message,
            )
        });
        Poll::Ready(decoded.map(|data| chunk.data = data.into()))
    }
}
