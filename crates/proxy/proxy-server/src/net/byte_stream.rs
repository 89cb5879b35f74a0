//! The two directions of a byte stream, whether it is a socket or a stream within a connection.

use std::io;

use super::io::{ReadSize, Reader, Writer};

/// The receiving direction.
pub(crate) trait ByteSource {
    /// Waits for data, and returns all that is available. Empty after the peer's half-close.
    async fn peek(&mut self) -> io::Result<&[u8]>;

    /// Discards what [`ByteSource::peek`] returned. Only this lets the peer send more.
    fn consume(&mut self);

    /// The socket, if this is one.
    fn reader(&mut self) -> Option<&mut Reader> {
        None
    }
}

/// The sending direction.
pub(crate) trait ByteSink {
    /// Sends all of `data` without waiting for more.
    async fn write(&mut self, data: &[u8]) -> io::Result<()>;

    /// Ends this direction. The other one stays open.
    async fn half_close(&mut self) -> io::Result<()>;

    /// Waits until nothing is left that a reset would discard.
    async fn drain(&mut self);

    /// The socket, if this is one.
    fn writer(&self) -> Option<&Writer> {
        None
    }
}

impl ByteSource for Reader {
    fn reader(&mut self) -> Option<&mut Reader> {
        Some(self)
    }

    async fn peek(&mut self) -> io::Result<&[u8]> {
        // Data may have arrived together with the end of a handshake.
        if self.buffer.is_empty() {
            self.fill(ReadSize::Large).await?;
        }
        Ok(&self.buffer)
    }

    fn consume(&mut self) {
        self.buffer.clear();
    }
}

impl ByteSink for Writer {
    fn writer(&self) -> Option<&Writer> {
        Some(self)
    }

    fn write(&mut self, data: &[u8]) -> impl Future<Output = io::Result<()>> {
        self.flush_stream(data)
    }

    async fn half_close(&mut self) -> io::Result<()> {
        self.shutdown().await
    }

    fn drain(&mut self) -> impl Future<Output = ()> {
        self.wait_sent()
    }
}
