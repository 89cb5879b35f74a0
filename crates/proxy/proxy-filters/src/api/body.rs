//! How filters see a body: as a stream of chunks.

use std::task::{Context, Poll};

use bytes::Bytes;
use http_head::HeaderList;

use super::reply::Reply;

/// Inspects or transforms one body as it streams through.
pub trait BodyFilter<R = Reply> {
    /// Processes the next chunk in place. To buffer data, take it out of the chunk and put it into
    /// a later one. After `Pending`, this is called again with the same chunk.
    ///
    /// An error is sent to the client if no response has started. Otherwise it aborts the response.
    fn poll_chunk(
        &mut self,
        cx: &mut Context<'_>,
        chunk: &mut BodyChunk,
    ) -> Poll<Result<(), Box<R>>>;

    /// Whether the output always has the length of the input, so that `Content-Length` stays valid.
    /// A filter that returns true must fail the body rather than exceed or fall short of it.
    fn preserves_length(&self) -> bool {
        false
    }
}

/// A piece of a body.
#[derive(Debug, Clone, Default)]
pub struct BodyChunk {
    /// May be empty.
    pub data: Bytes,
    /// No chunk follows. Every complete body ends with such a chunk.
    pub is_last: bool,
    /// The trailers, on the last chunk.
    pub trailers: Option<HeaderList>,
}
