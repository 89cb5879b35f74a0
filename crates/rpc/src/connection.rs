//! A connection as clients and strangers open it.
//!
//! Counts those that do not open as the port does, with TLS or as HTTP: they end without a word to
//! anybody. And owns one leniency. etcdctl 3.4 names an endpoint that was given as a URL by that URL, scheme
//! included (`:authority: http://host:port`), and HTTP/2 takes this for a malformed request. The
//! name of the server decides nothing here, so it is made well-formed, in place and at the same
//! length, before HTTP/2 sees it. Never looks past the first request of a connection: later ones
//! refer to the name by its index. HTTP/1.1 goes through as it is.

use std::future::{Future, poll_fn};
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;

pub(crate) mod preamble;

use crate::memory::budget::ConnectionBudget;
use crate::mismatch::MismatchCounter;
use preamble::Preamble;
pub use preamble::Protocols;

/// How long a connection that this side ended is read on, so that nobody's last words meet a closed
/// door: the reset that answers them can cost the other side what it has not read yet.
const LINGER: Duration = Duration::from_secs(1);

/// How long a connection may take to show what it speaks: as long as HTTP/1.1 has for a request's head.
const PREAMBLE_TIMEOUT: Duration = Duration::from_secs(30);

/// A connection whose first request has a well-formed authority.
#[derive(Debug)]
pub(crate) struct Connection<S> {
    stream: S,
    /// Until the first request is through.
    preamble: Option<Preamble>,
    /// Until it has shown what it speaks.
    deadline: Option<Pin<Box<Sleep>>>,
    /// Set once this side has ended, to when it closes.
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
}

impl<S: AsyncRead + Unpin> Connection<S> {
    /// Waits for the first bytes, and so for the TLS handshake. They remain to be read.
    pub(crate) async fn is_http2(&mut self) -> io::Result<bool> {
        loop {
            if let Some(is_http2) = self.preamble.as_ref().and_then(Preamble::is_http2) {
                return Ok(is_http2);
            }
            poll_fn(|context| self.poll_preamble(context)).await?;
        }
    }

    /// Reads more of the opening.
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

    /// Reads on until the other side has ended, too, or had the time to.
    fn poll_linger(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let linger = self
            .linger
            .get_or_insert_with(|| Box::pin(tokio::time::sleep(LINGER)));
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
    async fn what_ends_here_is_read_until_it_ends_there() {
        let (mut connection, mut client) = connection();
        connection.write_all(b"answer").await.unwrap();
        assert_eq!(connection.shutdown().now_or_never().map(drop), None);
        client.write_all(b"last words").await.unwrap();
        assert_eq!(connection.shutdown().now_or_never().map(drop), None);
        let mut received = Vec::new();
        client.read_to_end(&mut received).await.unwrap();
        assert_eq!(received, b"answer");
        drop(client);
        assert!(connection.shutdown().now_or_never().is_some());
    }

    #[tokio::test]
    async fn who_takes_its_answers_goes_on() {
        let (mut connection, _client) = connection();
        connection.budget.add_backlog(1);
        for _ in 0..3 {
            connection.write_all(&[0; 1 << 14]).await.unwrap();
            assert!(!connection.budget.check_stalled());
        }
    }

    #[tokio::test]
    async fn who_does_not_say_what_it_speaks_is_not_waited_for() {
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
        assert_eq!(read.unwrap(), whole, "it may be silent then");
    }

    #[tokio::test]
    async fn who_never_ends_is_not_waited_for() {
        let (mut connection, _client) = connection();
        let started = tokio::time::Instant::now();
        connection.shutdown().await.unwrap();
        assert!(started.elapsed() >= LINGER);
    }
}
