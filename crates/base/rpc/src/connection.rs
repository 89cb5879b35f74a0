//! An accepted connection: protocol detection and lingering close.
//!
//! A connection that does not start with the port's protocol (TLS or HTTP) is counted as a mismatch
//! and closed without a log line.

use std::future::{Future, poll_fn};
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;

pub(crate) mod preamble;

use crate::clients::SHED_LINGER;
use crate::memory::budget::ConnectionBudget;
use crate::mismatch::MismatchCounter;
use preamble::Preamble;
pub use preamble::Protocols;

/// How long to keep reading after this side has closed. Data that arrives at a closed socket causes
/// a reset, which can discard responses that the client has not read yet.
const LINGER: Duration = Duration::from_secs(1);

/// How long a client has to reveal its protocol: the same as the HTTP/1.1 header timeout.
const PREAMBLE_TIMEOUT: Duration = Duration::from_secs(30);

/// A connection to a port.
#[derive(Debug)]
pub(crate) struct Connection<S> {
    stream: S,
    /// `None` once the protocol is known and its bytes have been passed on.
    preamble: Option<Preamble>,
    /// `None` once the protocol is known.
    deadline: Option<Pin<Box<Sleep>>>,
    /// The linger timer, started when this side closes.
    linger: Option<Pin<Box<Sleep>>>,
    mismatches: MismatchCounter,
    budget: ConnectionBudget,
}

impl<S> Connection<S> {
    pub(crate) fn new(
        stream: S,
        protocols: Protocols,
        mismatches: MismatchCounter,
        budget: ConnectionBudget,
    ) -> Self {
        Self {
            stream,
            preamble: Some(Preamble::new(protocols)),
            deadline: Some(Box::pin(tokio::time::sleep(PREAMBLE_TIMEOUT))),
            linger: None,
            mismatches,
            budget,
        }
    }

    pub(crate) fn stream_mut(&mut self) -> &mut S {
        &mut self.stream
    }
}

impl<S: AsyncRead + Unpin> Connection<S> {
    /// Waits for the first bytes, and thus for the TLS handshake, without consuming them.
    pub(crate) async fn is_http2(&mut self) -> io::Result<bool> {
        loop {
            if let Some(is_http2) = self.preamble.as_ref().and_then(Preamble::is_http2) {
                return Ok(is_http2);
            }
            poll_fn(|context| self.poll_preamble(context)).await?;
        }
    }

    /// Reads more of the preamble.
    fn poll_preamble(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Some(preamble) = &mut self.preamble else {
            return Poll::Ready(Err(io::ErrorKind::InvalidInput.into()));
        };
        let mut scratch = [0; 4096];
        let mut received = ReadBuf::new(&mut scratch);
        let read = Pin::new(&mut self.stream).poll_read(context, &mut received)?;
        let result = if read.is_ready() {
            preamble.feed(received.filled());
            Ok(())
        } else if let Some(deadline) = &mut self.deadline {
            ready!(deadline.as_mut().poll(context));
            preamble.expire();
            Err(io::ErrorKind::TimedOut.into())
        } else {
            return Poll::Pending;
        };
        if preamble.is_protocol_known() {
            self.deadline = None;
        }
        if preamble.is_mismatch() {
            self.mismatches.record();
        }
        Poll::Ready(result)
    }

    /// Discards input until the client closes too, or the linger time is up.
    fn poll_linger(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let is_shed = self.budget.client().is_some_and(|it| it.is_shed());
        let time = if is_shed { SHED_LINGER } else { LINGER };
        let linger = self
            .linger
            .get_or_insert_with(|| Box::pin(tokio::time::sleep(time)));
        let mut scratch = [0; 4096];
        while linger.as_mut().poll(context).is_pending() {
            let mut discarded = ReadBuf::new(&mut scratch);
            let read = Pin::new(&mut self.stream).poll_read(context, &mut discarded);
            if ready!(read).is_err() || discarded.filled().is_empty() {
                break;
            }
        }
        Poll::Ready(())
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Connection<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        while let Some(preamble) = &mut this.preamble {
            if preamble.drain_into(buffer) {
                if preamble.is_done() {
                    this.preamble = None;
                }
                return Poll::Ready(Ok(()));
            }
            ready!(this.poll_preamble(context))?;
        }
        Pin::new(&mut this.stream).poll_read(context, buffer)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Connection<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write(context, bytes))?;
        self.budget.record_progress(written);
        Poll::Ready(Ok(written))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write_vectored(context, slices))?;
        self.budget.record_progress(written);
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        if this.linger.is_none() {
            ready!(Pin::new(&mut this.stream).poll_shutdown(context))?;
        }
        this.poll_linger(context).map(Ok)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures_util::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};

    use super::*;

    fn connection() -> (Connection<DuplexStream>, DuplexStream) {
        let (client, stream) = duplex(1 << 16);
        let connection = Connection::new(
            stream,
            Protocols::Http2,
            MismatchCounter::default(),
            ConnectionBudget::new(&Arc::default()),
        );
        (connection, client)
    }

    #[tokio::test]
    async fn lingers_until_the_client_closes() {
        let (mut connection, mut client) = connection();
        connection.write_all(b"response").await.unwrap();
        assert_eq!(connection.shutdown().now_or_never().map(drop), None);
        client.write_all(b"late data").await.unwrap();
        assert_eq!(connection.shutdown().now_or_never().map(drop), None);
        let mut received = Vec::new();
        client.read_to_end(&mut received).await.unwrap();
        assert_eq!(received, b"response");
        drop(client);
        assert!(connection.shutdown().now_or_never().is_some());
    }

    #[tokio::test]
    async fn a_client_that_reads_its_responses_is_not_stalled() {
        let (mut connection, _client) = connection();
        connection.budget.add_backlog(1);
        for _ in 0..3 {
            connection.write_all(&[0; 1 << 14]).await.unwrap();
            assert!(!connection.budget.check_stalled());
        }
    }

    #[tokio::test]
    async fn times_out_a_client_that_never_reveals_its_protocol() {
        const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
        let settings = [0, 0, 0, 4, 0, 0, 0, 0, 0];
        let whole = [PREFACE, &settings].concat();
        let soon = Duration::from_millis(100);
        let with_short_timeout = || {
            let (mut connection, client) = connection();
            connection.deadline = Some(Box::pin(tokio::time::sleep(soon)));
            (connection, client)
        };
        for (sent, counted) in [(&b""[..], 0), (&PREFACE[..9], 1), (PREFACE, 1)] {
            let (mut connection, mut client) = with_short_timeout();
            client.write_all(sent).await.unwrap();
            let mut read = Vec::new();
            let error = connection.read_to_end(&mut read).await.unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::TimedOut, "{sent:?}");
            assert_eq!(connection.mismatches.count(), counted, "{sent:?}");
        }
        let (mut connection, mut client) = with_short_timeout();
        client.write_all(&whole).await.unwrap();
        let reading = async {
            let mut read = Vec::new();
            connection.read_to_end(&mut read).await.map(|_| read)
        };
        let leaving = async {
            tokio::time::sleep(soon * 3).await;
            drop(client);
        };
        let (read, ()) = tokio::join!(reading, leaving);
        assert_eq!(
            read.unwrap(),
            whole,
            "a client may be idle after its preface"
        );
    }

    #[tokio::test]
    async fn stops_lingering_if_the_client_never_closes() {
        let (mut connection, _client) = connection();
        let started = tokio::time::Instant::now();
        connection.shutdown().await.unwrap();
        assert!(started.elapsed() >= LINGER);
    }
}
