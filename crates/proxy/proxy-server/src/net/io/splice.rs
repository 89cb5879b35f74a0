//! Moves data between two plaintext sockets inside the kernel (splice(2)).
//!
//! One pipe serves all connections of a thread. It is empty between two calls, so a connection that
//! waits holds neither descriptors nor another's data.

use std::cell::Cell;
use std::future::poll_fn;
use std::io::{self, PipeReader, PipeWriter, Read};

use rustix::io::Errno;
use rustix::pipe::{SpliceFlags, splice};
use tokio::io::ReadBuf;
use tokio::task::coop::consume_budget;

use super::reader::Reader;
use super::writer::Writer;

/// The limit of one transfer, and so of what stays in memory if the receiver stalls.
const TRANSFER_BYTES: usize = 256 * 1024;

thread_local! {
    static PIPE: Cell<Option<(PipeReader, PipeWriter)>> = const { Cell::new(None) };
}

/// The side on which a copy failed.
#[derive(Debug)]
pub(crate) enum CopyError {
    Read(io::ErrorKind),
    Write(io::ErrorKind),
}

impl CopyError {
    pub(crate) fn read(error: io::Error) -> Self {
        Self::Read(error.kind())
    }

    pub(crate) fn write(error: io::Error) -> Self {
        Self::Write(error.kind())
    }
}

impl Reader {
    /// Waits for input, and returns how much of it `to` has taken. The rest is in the buffer then.
    /// After 0, continue with an ordinary read and write.
    pub(crate) async fn splice(&mut self, to: &Writer) -> Result<usize, CopyError> {
        if self.socket.is_tls()
            || to.socket.is_tls()
            || !self.buffer.is_empty()
            || !to.pending.is_empty()
        {
            return Ok(0);
        }
        consume_budget().await;
        if let Some(count) = self.transfer(to)? {
            return Ok(count);
        }
        self.shrink();
        // A splice also stops at urgent data, so only a peek shows that there is no input.
        poll_fn(|cx| self.socket.tcp().poll_peek(cx, &mut ReadBuf::new(&mut [0])))
            .await
            .map_err(CopyError::read)?;
        Ok(self.transfer(to)?.unwrap_or(0))
    }

    /// `None` if there is no input.
    fn transfer(&mut self, to: &Writer) -> Result<Option<usize>, CopyError> {
        let Some((mut output, input)) = PIPE.take().or_else(|| io::pipe().ok()) else {
            return Ok(Some(0));
        };
        let flags = SpliceFlags::NONBLOCK;
        let received = splice(
            &*self.socket.tcp(),
            None,
            &input,
            None,
            TRANSFER_BYTES,
            flags,
        );
        let result = match received {
            Ok(0) => Ok(Some(0)),
            // An early return closes the pipe, which may not be empty.
            Ok(count) => {
                let sent = match splice(&output, None, &*to.socket.tcp(), None, count, flags) {
                    Err(error) if is_failure(error) => return Err(CopyError::Write(error.kind())),
                    sent => sent.unwrap_or(0),
                };
                self.buffer.resize(count - sent, 0);
                output
                    .read_exact(&mut self.buffer)
                    .map_err(CopyError::read)?;
                Ok(Some(sent))
            }
            Err(Errno::AGAIN) => Ok(None),
            Err(error) if is_failure(error) => Err(CopyError::Read(error.kind())),
            Err(_) => Ok(Some(0)),
        };
        PIPE.set(Some((output, input)));
        result
    }
}

/// Whether the connection has failed, which a socket reports only once. The other errors include those
/// of a kernel or sandbox that does not allow the call.
fn is_failure(error: Errno) -> bool {
    !matches!(
        error,
        Errno::AGAIN | Errno::INTR | Errno::INVAL | Errno::NOSYS | Errno::PERM
    )
}
