//! One direction of a relayed TCP connection.

use std::io::{self, ErrorKind};
use std::time::Duration;

use tokio::time::timeout;

use crate::net::byte_stream::{ByteSink, ByteSource};
use crate::net::io::CopyError;
use crate::net::timer::Progress;

/// Smaller messages are cheaper to copy than to splice.
const SPLICE_BYTES_MIN: usize = 8 * 1024;

/// The limits of [`discard`], after which a sender learns that its peer is gone.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(10);
const DISCARD_BYTES_MAX: usize = 1 << 20;

/// Drops what arrives. Returns whether it ended cleanly within the limits.
pub(super) async fn discard(from: &mut impl ByteSource) -> bool {
    let discarding = async {
        let mut total = 0;
        while total < DISCARD_BYTES_MAX {
            match from.peek().await {
                Ok([]) => return true,
                Ok(data) => total += data.len(),
                Err(_) => break,
            }
            from.consume();
        }
        false
    };
    timeout(DISCARD_TIMEOUT, discarding).await == Ok(true)
}

/// Copies one direction until it ends, then shuts down the writer.
pub(super) async fn copy(
    from: &mut impl ByteSource,
    to: &mut impl ByteSink,
    progress: &Progress,
    on_copied: impl Fn(u64),
) -> Result<(), CopyError> {
    let write_error = |error: io::Error| CopyError::Write(error.kind());
    loop {
        let data = from.peek().await.map_err(CopyError::read)?;
        let mut count = data.len();
        if count == 0 {
            return to.half_close().await.map_err(write_error);
        }
        progress.mark();
        to.write(data).await.map_err(write_error)?;
        from.consume();
        progress.mark();
        on_copied(count as u64);
        while count >= SPLICE_BYTES_MIN
            && let Some((reader, writer)) = from.reader().zip(to.writer())
        {
            count = reader.splice(writer).await?;
            progress.mark();
            on_copied(count as u64);
        }
    }
}

/// Like [`copy`], but a TLS close without `close_notify`, which is common, is a half-close too.
pub(super) async fn copy_from_client(
    from: &mut impl ByteSource,
    to: &mut impl ByteSink,
    progress: &Progress,
    on_copied: impl Fn(u64),
) -> Result<(), CopyError> {
    match copy(from, to, progress, on_copied).await {
        Err(CopyError::Read(ErrorKind::UnexpectedEof)) => {
            let closed = to.half_close().await;
            closed.map_err(|error| CopyError::Write(error.kind()))
        }
        copied => copied,
    }
}
