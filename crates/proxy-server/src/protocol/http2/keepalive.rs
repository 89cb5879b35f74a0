//! HTTP/2 keepalive: detects dead clients and upstreams with PING.

use std::cell::Cell;
use std::future::pending;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll};

use h2::{Ping, PingPong};
use proxy_config::compiled::ConnectionKeepalive;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{sleep, timeout};

use crate::net::io::Stream;

/// The I/O activity of a [`MonitoredStream`], shared with code that does not own the stream.
#[derive(Debug, Default)]
pub(crate) struct IoActivity {
    /// Data has arrived since this was last cleared.
    has_received: Cell<bool>,
    /// The last write is blocked until the peer reads.
    write_blocked: Cell<bool>,
}

impl IoActivity {
    /// Whether data has arrived since the last call.
    pub(crate) fn take_received(&self) -> bool {
        self.has_received.take()
    }

    pub(crate) fn is_write_blocked(&self) -> bool {
        self.write_blocked.get()
    }
}

/// Sends PINGs periodically. Completes when one times out and no other data arrives either. Never
/// completes if keepalive is disabled.
pub(crate) async fn ping_timeout(
    pings: Option<PingPong>,
    keepalive: Option<ConnectionKeepalive>,
    activity: Rc<IoActivity>,
) {
    let (Some(mut pings), Some(keepalive)) = (pings, keepalive) else {
        return pending().await;
    };
    loop {
        sleep(keepalive.interval).await;
        activity.has_received.set(false);
        let mut pong = pin!(pings.ping(Ping::opaque()));
        loop {
            match timeout(keepalive.timeout, &mut pong).await {
                Ok(Ok(_)) => break,
                // The connection failed, and reports that itself.
                Ok(Err(_)) => return pending().await,
                // On a slow link, the acknowledgement is queued behind other data.
                Err(_) if activity.has_received.replace(false) => {}
                Err(_) => return,
            }
        }
    }
}

/// A stream that records when data arrives and when writes block.
#[derive(Debug)]
pub(crate) struct MonitoredStream {
    stream: Stream,
    activity: Rc<IoActivity>,
}

impl MonitoredStream {
    pub(crate) fn new(stream: Stream) -> (Self, Rc<IoActivity>) {
        let activity = Rc::<IoActivity>::default();
        let monitored = Self {
            stream,
            activity: activity.clone(),
        };
        (monitored, activity)
    }

    pub(crate) fn into_stream(self) -> Stream {
        self.stream
    }

    fn track_write<T>(&self, written: Poll<T>) -> Poll<T> {
        self.activity.write_blocked.set(written.is_pending());
        written
    }
}

impl AsyncRead for MonitoredStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(cx, buffer);
        if buffer.filled().len() > before {
            self.activity.has_received.set(true);
        }
        read
    }
}

impl AsyncWrite for MonitoredStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.track_write(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        self.track_write(written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(cx);
        self.track_write(flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // After a TCP shutdown it is impossible to detect when all data is sent, so leave the
        // shutdown to the lingering close.
        if self.stream.has_unsent() {
            self.stream.send_close_notify();
            return self.poll_flush(cx);
        }
        let ended = Pin::new(&mut self.stream).poll_shutdown(cx);
        self.track_write(ended)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    #[tokio::test]
    async fn write_is_blocked_while_the_peer_does_not_read() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let connect = TcpStream::connect(listener.local_addr().unwrap());
        let (mut client, accepted) = tokio::try_join!(connect, listener.accept()).unwrap();
        let (mut monitored, activity) = MonitoredStream::new(accepted.0.into());
        monitored.write_all(b"little").await.unwrap();
        assert!(!activity.is_write_blocked());
        let large = vec![0; 64 << 20];
        let (written, ()) = tokio::join!(monitored.write_all(&large), async {
            assert!(activity.is_write_blocked());
            client.read_exact(&mut vec![0; large.len()]).await.unwrap();
        });
        written.unwrap();
        assert!(!activity.is_write_blocked());
    }
}
