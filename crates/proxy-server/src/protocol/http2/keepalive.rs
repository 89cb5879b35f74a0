//! PING on connections of HTTP/2, to clients and upstreams.
//!
//! Owns when the other side counts as gone. Never closes a connection itself.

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

/// What [`MonitoredStream`] notes, for those who do not have it.
#[derive(Debug, Default)]
pub(crate) struct IoActivity {
    /// Something arrived since the last look.
    has_received: Cell<bool>,
    /// What was written last waits for the other side to read.
    write_blocked: Cell<bool>,
}

impl IoActivity {
    pub(crate) fn is_write_blocked(&self) -> bool {
        self.write_blocked.get()
    }
}

/// Asks the other side again and again whether it is still there, until it does not answer in time and
/// nothing else arrives either; for ever where nobody wants to know.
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
                // The connection broke, and tells so itself.
                Ok(Err(_)) => return pending().await,
                // On a slow link, PING waits behind what is being sent.
                Err(_) if activity.has_received.replace(false) => {}
                Err(_) => return,
            }
        }
    }
}

/// A connection that notes when something arrives, and when nothing can be written.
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
        // Afterwards nobody could tell when all is sent: the end of TCP is left to who lingers, or closes.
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
    async fn who_does_not_read_holds_back_what_is_written() {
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
