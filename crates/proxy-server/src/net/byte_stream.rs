//! The two directions of a byte stream, whether it is a socket or a stream within a connection.

use std::io;

use super::io::{ReadSize, Reader, Writer};

/// After a read of this size, the next one uses a large buffer.
const LARGE_READ_BYTES: usize = 4 * 1024;

/// The receiving direction.
pub(crate) trait ByteSource {
    /// Waits for data, and returns all that is available. Empty after the peer's half-close.
    async fn peek(&mut self) -> io::Result<&[u8]>;

    /// Discards what [`ByteSource::peek`] returned. Only this lets the peer send more.
    fn consume(&mut self);
}

/// The sending direction.
pub(crate) trait ByteSink {
    /// Sends all of `data` without waiting for more.
    async fn write(&mut self, data: &[u8]) -> io::Result<()>;

    /// Ends this direction. The other one stays open.
    async fn half_close(&mut self) -> io::Result<()>;
}

/// Reads a socket. There may be many low-traffic connections, so they keep a small buffer.
#[derive(Debug)]
pub(crate) struct SocketSource<'a> {
    reader: &'a mut Reader,
    size: ReadSize,
}

impl<'a> SocketSource<'a> {
    pub(crate) fn new(reader: &'a mut Reader) -> Self {
        Self {
            reader,
            size: ReadSize::Small,
        }
    }
}

impl ByteSource for SocketSource<'_> {
    async fn peek(&mut self) -> io::Result<&[u8]> {
        // Data may have arrived together with the end of a handshake.
        if self.reader.buffer.is_empty() {
            self.reader.fill(self.size).await?;
        }
        Ok(&self.reader.buffer)
    }

    fn consume(&mut self) {
        let was_large = self.reader.buffer.len() >= LARGE_READ_BYTES;
        self.reader.buffer.clear();
        if was_large {
            self.size = ReadSize::Large;
        } else {
            self.size = ReadSize::Small;
            self.reader.shrink();
        }
    }
}

impl ByteSink for Writer {
    async fn write(&mut self, data: &[u8]) -> io::Result<()> {
        self.send(data).await?;
        self.flush().await
    }

    async fn half_close(&mut self) -> io::Result<()> {
        self.shutdown().await
    }
}
