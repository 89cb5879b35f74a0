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

use crate::memory::budget::Unread;
use crate::mismatch::Strangers;
use preamble::Opening;
pub use preamble::Speaks;

/// How long a connection that this side ended is read on, so that nobody's last words meet a closed
/// door: the reset that answers them can cost the other side what it has not read yet.
const LINGER: Duration = Duration::from_secs(1);

/// How long a connection may take to show what it speaks: as long as HTTP/1.1 has for a request's head.
const OPENING: Duration = Duration::from_secs(30);

/// A connection whose first request has a well-formed authority.
#[derive(Debug)]
pub(crate) struct Connection<S> {
    stream: S,
    /// Until the first request is through.
    opening: Option<Opening>,
    /// Until it has shown what it speaks.
    deadline: Option<Pin<Box<Sleep>>>,
    /// Set once this side has ended, to when it closes.
    linger: Option<Pin<Box<Sleep>>>,
    strangers: Strangers,
    unread: Unread,
}

impl<S> Connection<S> {
    pub(crate) fn new(stream: S, speaks: Speaks, strangers: Strangers, unread: Unread) -> Self {
        Self {
            stream,
            opening: Some(Opening::new(speaks)),
            deadline: Some(Box::pin(tokio::time::sleep(OPENING))),
            linger: None,
            strangers,
            unread,
        }
    }
}

impl<S: AsyncRead + Unpin> Connection<S> {
    /// Waits for the first bytes, and so for the TLS handshake. They remain to be read.
    pub(crate) async fn is_http2(&mut self) -> io::Result<bool> {
        loop {
            if let Some(is_http2) = self.opening.as_ref().and_then(Opening::is_http2) {
                return Ok(is_http2);
            }
            poll_fn(|context| self.poll_opening(context)).await?;
        }
    }

    /// Reads more of the opening.
    fn poll_opening(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Some(opening) = &mut self.opening else {
            return Poll::Ready(Err(io::ErrorKind::InvalidInput.into()));
        };
        let mut scratch = [0; 4096];
        let mut arrived = ReadBuf::new(&mut scratch);
        let read = Pin::new(&mut self.stream).poll_read(context, &mut arrived)?;
        let result = if read.is_ready() {
            opening.take(arrived.filled());
            Ok(())
        } else if let Some(deadline) = &mut self.deadline {
            ready!(deadline.as_mut().poll(context));
            opening.expire();
            Err(io::ErrorKind::TimedOut.into())
        } else {
            return Poll::Pending;
        };
        if opening.has_begun() {
            self.deadline = None;
        }
        if opening.is_foreign() {
            self.strangers.tell();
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
            let mut last_words = ReadBuf::new(&mut scratch);
            let read = Pin::new(&mut self.stream).poll_read(context, &mut last_words);
            if ready!(read).is_err() || last_words.filled().is_empty() {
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
        while let Some(opening) = &mut this.opening {
            if opening.give(buffer) {
                if opening.is_over() {
                    this.opening = None;
                }
                return Poll::Ready(Ok(()));
            }
            ready!(this.poll_opening(context))?;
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
        self.unread.went_on(written);
        Poll::Ready(Ok(written))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write_vectored(context, slices))?;
        self.unread.went_on(written);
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
            Speaks::Http2,
            Strangers::default(),
            Unread::new(&Arc::default()),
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
        let mut told = Vec::new();
        client.read_to_end(&mut told).await.unwrap();
        assert_eq!(told, b"answer");
        drop(client);
        assert!(connection.shutdown().now_or_never().is_some());
    }

    #[tokio::test]
    async fn who_takes_its_answers_goes_on() {
        let (mut connection, _client) = connection();
        connection.unread.waits_for(1);
        for _ in 0..3 {
            connection.write_all(&[0; 1 << 14]).await.unwrap();
            assert!(!connection.unread.is_still());
        }
    }

    #[tokio::test]
    async fn who_does_not_say_what_it_speaks_is_not_waited_for() {
        const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
        let settings = [0, 0, 0, 4, 0, 0, 0, 0, 0];
        let whole = [PREFACE, &settings].concat();
        let soon = Duration::from_millis(100);
        let hasty = || {
            let (mut connection, client) = connection();
            connection.deadline = Some(Box::pin(tokio::time::sleep(soon)));
            (connection, client)
        };
        for (said, counted) in [(&b""[..], 0), (&PREFACE[..9], 1), (PREFACE, 1)] {
            let (mut connection, mut client) = hasty();
            client.write_all(said).await.unwrap();
            let mut read = Vec::new();
            let error = connection.read_to_end(&mut read).await.unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::TimedOut, "{said:?}");
            assert_eq!(connection.strangers.count(), counted, "{said:?}");
        }
        let (mut connection, mut client) = hasty();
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
        let begun = tokio::time::Instant::now();
        connection.shutdown().await.unwrap();
        assert!(begun.elapsed() >= LINGER);
    }
}
