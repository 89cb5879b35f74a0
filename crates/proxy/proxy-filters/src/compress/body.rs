//! Compresses a body chunk by chunk.
//!
//! The encoder is flushed after every chunk, so nothing that the upstream has sent waits for more.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};

use http::StatusCode;
use proxy_config::filter::compress::Encoding;
use tokio::task::coop;

use super::encoder::Encoder;
use super::headers::remove_digests;
use crate::api::body::{BodyChunk, BodyFilter};
use crate::api::reply::{Flag, Reply};
use crate::permits::Permit;

/// The most input for one call of the encoder.
const SLICE_BYTES: usize = 16 * 1024;
/// The input that costs one unit of the task's budget. Tokio grants 128 units for each poll, so a
/// response yields to its worker's other requests after about 128 KiB.
const BYTES_PER_BUDGET_UNIT: usize = 1024;

/// The bytes before and after compression, for one encoding.
#[derive(Debug, Default)]
pub(super) struct ByteCounts {
    pub(super) input: AtomicU64,
    pub(super) output: AtomicU64,
}

/// The body filter of one response.
pub(super) struct CompressedBody {
    encoding: Encoding,
    level: u8,
    /// Exists from the first data to the last chunk.
    encoder: Option<Encoder>,
    /// How much of the current chunk the encoder has received.
    written: usize,
    counts: Arc<ByteCounts>,
    _permit: Permit,
}

impl CompressedBody {
    pub(super) fn new(
        encoding: Encoding,
        level: u8,
        counts: Arc<ByteCounts>,
        permit: Permit,
    ) -> Self {
        Self {
            encoding,
            level,
            encoder: None,
            written: 0,
            counts,
            _permit: permit,
        }
    }

    fn poll_encode(&mut self, cx: &mut Context<'_>, chunk: &mut BodyChunk) -> Poll<io::Result<()>> {
        let input_bytes = chunk.data.len() as u64;
        if input_bytes == 0 && !chunk.is_last {
            return Poll::Ready(Ok(()));
        }
        let encoder = match &mut self.encoder {
            Some(encoder) => encoder,
            none => {
                let length = chunk.is_last.then_some(input_bytes);
                none.insert(Encoder::new(self.encoding, self.level, length)?)
            }
        };
        for slice in chunk.data[self.written..].chunks(SLICE_BYTES) {
            ready!(poll_budget(cx, slice.len()));
            encoder.write(slice)?;
            self.written += slice.len();
        }
        self.written = 0;
        let output = match chunk.is_last {
            true => self.encoder.take().expect("created above").finish()?,
            false => encoder.flush()?,
        };
        self.counts.input.fetch_add(input_bytes, Ordering::Relaxed);
        (self.counts.output).fetch_add(output.len() as u64, Ordering::Relaxed);
        chunk.data = output.into();
        if let Some(trailers) = &mut chunk.trailers {
            remove_digests(trailers);
        }
        Poll::Ready(Ok(()))
    }
}

impl BodyFilter for CompressedBody {
    fn poll_chunk(
        &mut self,
        cx: &mut Context<'_>,
        chunk: &mut BodyChunk,
    ) -> Poll<Result<(), Box<Reply>>> {
        self.poll_encode(cx, chunk).map_err(|error| {
            let rule = format!("{} failed: {error}", self.encoding);
            let status = StatusCode::INTERNAL_SERVER_ERROR;
            Reply::reject(
                status,
                Flag::Failed,
                rule,
                "failed to compress the response",
            )
        })
    }
}

/// Charges the task's budget for compressing `bytes`. Pending only if none of it is left, so that
/// every poll of the task makes progress.
fn poll_budget(cx: &mut Context<'_>, bytes: usize) -> Poll<()> {
    ready!(coop::poll_proceed(cx)).made_progress();
    for _ in 1..bytes / BYTES_PER_BUDGET_UNIT {
        match coop::poll_proceed(cx) {
            Poll::Ready(unit) => unit.made_progress(),
            Poll::Pending => break,
        }
    }
    Poll::Ready(())
}
