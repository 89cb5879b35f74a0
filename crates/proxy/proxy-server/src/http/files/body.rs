//! A range of a file as a response body.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::{Buf as _, Bytes};
use http_head::HeaderList;

use crate::files::error::FileError;
use crate::files::node::Content;
use crate::files::open_file::{CHUNK_BYTES, OpenFile};
use crate::net::timer::Progress;
use crate::protocol::io::{BodySink, BodySource};
use crate::protocol::message::{BodyError, Step};

/// Less than this is cheaper to copy than to send from another thread.
const ZERO_COPY_BYTES_MIN: u64 = 4 * CHUNK_BYTES;

pub(super) struct FileBody<'a> {
    chunk: Bytes,
    file: Option<&'a Arc<OpenFile>>,
    unread: Range<u64>,
    /// Why the body ended early.
    pub(super) error: Option<FileError>,
}

impl<'a> FileBody<'a> {
    pub(super) fn new(content: &'a Content, range: Range<u64>) -> Self {
        let (chunk, file, unread) = match content {
            Content::Read(all) => (
                all.slice(range.start as usize..range.end as usize),
                None,
                0..0,
            ),
            Content::Open(file) => (Bytes::new(), Some(file), range),
        };
        Self {
            chunk,
            file,
            unread,
            error: None,
        }
    }

    /// Sends the start of the body without copying it, if the sink allows that. It leaves at least
    /// one byte, whose read checks that the file has not changed.
    pub(super) async fn send_directly(
        &mut self,
        sink: &mut impl BodySink,
        progress: &Progress,
    ) -> io::Result<()> {
        while let Some(file) = self.file
            && self.unread.end - self.unread.start >= ZERO_COPY_BYTES_MIN
            && let Some(socket) = sink.writable_socket().await?
            && let Some((count, rest)) = file.send(socket, self.unread.clone()).await
        {
            self.unread.start += count + rest.len() as u64;
            self.chunk = rest;
            sink.count_sent(count);
            progress.mark();
        }
        Ok(())
    }
}

impl BodySource for FileBody<'_> {
    fn step(&mut self) -> Result<Step, BodyError> {
        Ok(match self.chunk.len() {
            0 if self.unread.is_empty() => Step::End,
            0 => Step::Pending,
            // A cached file can be longer. Each step restarts the idle timeout, and bounds what a
            // filter holds.
            count => Step::Data(count.min(CHUNK_BYTES as usize)),
        })
    }

    async fn fill(&mut self) -> Result<(), BodyError> {
        if let Some(file) = self.file
            && self.chunk.is_empty()
        {
            // With a cached file and a filter that sends little, nothing else would yield.
            tokio::task::coop::consume_budget().await;
            let read = file.read(self.unread.clone()).await;
            self.error = read.as_ref().err().copied();
            self.chunk = read.map_err(|_| BodyError::Truncated)?;
            self.unread.start += self.chunk.len() as u64;
        }
        Ok(())
    }

    fn data(&self, count: usize) -> &[u8] {
        &self.chunk[..count]
    }

    fn consume(&mut self, count: usize) {
        self.chunk.advance(count);
    }

    fn take(&mut self, count: usize) -> Bytes {
        self.chunk.split_to(count)
    }

    fn is_finished(&self) -> bool {
        self.chunk.is_empty() && self.unread.is_empty()
    }

    fn take_trailers(&mut self) -> Option<HeaderList> {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cached_file_is_sent_in_chunks() {
        let all = Bytes::from_iter((0..300_000_u32).map(|it| (it % 251) as u8));
        let content = Content::Read(all.clone());
        let (mut body, mut sent) = (FileBody::new(&content, 7..290_000), Vec::new());
        while let Ok(Step::Data(count)) = body.step() {
            assert!(count as u64 <= CHUNK_BYTES && !body.is_finished());
            sent.extend_from_slice(&body.take(count));
        }
        assert!(body.is_finished() && sent[..] == all[7..290_000]);
    }
}
