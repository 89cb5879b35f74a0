//! One direction of a relayed TCP connection.

use std::io::{self, ErrorKind};

use crate::net::byte_stream::{ByteSink, ByteSource};
use crate::net::io::CopyError;
use crate::net::relay::Direction;
use crate::net::timer::Progress;

/// Smaller messages are cheaper to copy than to splice.
const SPLICE_BYTES_MIN: usize = 8 * 1024;

/// A direction between two byte streams.
pub(crate) struct ByteCopy<'a, R, W, F> {
    pub(crate) source: &'a mut R,
    pub(crate) sink: &'a mut W,
    /// A client's TLS close without `close_notify`, which is common, is a half-close too.
    pub(crate) is_from_client: bool,
    pub(crate) on_copied: F,
}

impl<R: ByteSource, W: ByteSink, F: Fn(u64)> Direction for ByteCopy<'_, R, W, F> {
    async fn copy(&mut self, progress: &Progress) -> Result<(), CopyError> {
        loop {
            let data = match self.source.peek().await.map_err(CopyError::read) {
                Ok([]) => return Ok(()),
                Err(CopyError::Read(ErrorKind::UnexpectedEof)) if self.is_from_client => {
                    return Ok(());
                }
                data => data?,
            };
            let mut count = data.len();
            progress.mark();
            self.sink.write(data).await.map_err(CopyError::write)?;
            self.source.consume();
            progress.mark();
            (self.on_copied)(count as u64);
            while count >= SPLICE_BYTES_MIN
                && let Some((reader, writer)) = self.source.reader().zip(self.sink.writer())
            {
                count = reader.splice(writer).await?;
                progress.mark();
                (self.on_copied)(count as u64);
            }
        }
    }

    fn half_close(&mut self) -> impl Future<Output = io::Result<()>> {
        self.sink.half_close()
    }

    fn drain(&mut self) -> impl Future<Output = ()> {
        self.sink.drain()
    }

    async fn discard(&mut self) -> Option<usize> {
        let count = self.source.peek().await.ok()?.len();
        self.source.consume();
        (count > 0).then_some(count)
    }
}
