//! One client connection whose owner dials and drives it, and decides what its silence means.

use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http;

use super::client::{Link, drive};
use super::keepalive::Keepalive;
use super::transport::Transport;
use super::{Connection, config};
use crate::service::Call;

/// Unread response bytes per call.
const STREAM_WINDOW: u32 = 128 << 10;
/// The largest window (RFC 9113, 6.9.1).
const CONNECTION_WINDOW: u32 = (1 << 31) - 1;
const PING_INTERVAL: Duration = Duration::from_secs(30);
/// The last resort, for a middlebox that acknowledges data on behalf of a dead server.
const PING_TIMEOUT: Duration = Duration::from_secs(60);
/// Input this recent makes a ping unnecessary, which also limits their rate.
const RECENT: Duration = Duration::from_millis(100);

/// A transport for generated gRPC clients that never reconnects. Clones share the connection.
#[derive(Debug, Clone)]
pub struct Session(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    link: Link,
    authority: String,
    /// Closes with the connection.
    last_input: watch::Receiver<Instant>,
    last_ping: Mutex<Option<Instant>>,
}

impl Session {
    /// The number of unread responses at which flow control blocks the other calls.
    pub const STALLED_CALLS_MAX: usize = (CONNECTION_WINDOW / STREAM_WINDOW) as usize;

    /// Returns the session, and the future that runs it until it closes. Waits for the server's
    /// SETTINGS, because a TLS 1.3 client learns only then that its certificate was accepted.
    ///
    /// # Errors
    /// The connection ended first.
    pub async fn open<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
        socket: S,
        authority: String,
    ) -> io::Result<(Self, BoxFuture<'static, ()>)> {
        let (connection, client) = Connection::shared_client(http2_proto::Config {
            connection_window: CONNECTION_WINDOW,
            ..config(0, STREAM_WINDOW)
        });
        let keepalive = Keepalive::new(PING_INTERVAL, PING_TIMEOUT);
        let mut transport = Transport::new(connection, socket, keepalive);
        let settings = poll_fn(|context| -> Poll<io::Result<()>> {
            transport.read(context)?;
            if client.stream_limit().is_some() {
                return Poll::Ready(Ok(()));
            }
            let closed = transport.poll_closed(context)?;
            closed.map(|()| Err(io::Error::other("the server does not speak HTTP/2")))
        });
        settings.await?;
        let (input, last_input) = watch::channel(transport.last_input());
        let link = Link {
            client,
            failure: Arc::default(),
        };
        let driver = drive(transport, Arc::clone(&link.failure), move |at| {
            input.send_if_modified(|last| std::mem::replace(last, at) != at);
        });
        let shared = Shared {
            link,
            authority,
            last_input,
            last_ping: Mutex::default(),
        };
        Ok((Self(Arc::new(shared)), driver.boxed()))
    }

    /// False once the connection accepts no new calls.
    pub fn is_usable(&self) -> bool {
        self.0.last_input.has_changed().is_ok() && self.0.link.client.is_usable()
    }

    /// Waits for evidence that the server's process runs. False if the connection closes instead.
    pub async fn responds(&self) -> bool {
        let mut input = self.0.last_input.clone();
        let heard = *input.borrow_and_update();
        if heard.elapsed() > RECENT {
            self.ping_after(heard);
            let _ = input.changed().await;
        }
        self.is_usable()
    }

    /// Pings the server after each `interval` without input, and returns once it has not responded
    /// for as long again. The connection stays open.
    pub async fn silence(&self, interval: Duration) {
        loop {
            let heard = self.last_input();
            sleep_until(heard + interval).await;
            if self.last_input() == heard {
                sleep_until(self.ping_after(heard) + interval).await;
            }
            if self.last_input() == heard {
                return;
            }
        }
    }

    /// When the server last sent anything.
    pub fn last_input(&self) -> Instant {
        *self.0.last_input.borrow()
    }

    /// Sends a ping unless one has been sent since `heard`, and returns its time.
    fn ping_after(&self, heard: Instant) -> Instant {
        let mut last = self.0.last_ping.lock();
        last.take_if(|at| *at <= heard);
        *last.get_or_insert_with(|| {
            // Read first: another thread may receive the response at once.
            let now = Instant::now();
            self.0.link.client.ping();
            now
        })
    }
}

impl tonic::codegen::Service<Call> for Session {
    type Response = http::Response<Body>;
    type Error = Status;
    type Future = BoxFuture<'static, Result<Self::Response, Status>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, call: Call) -> Self::Future {
        let shared = Arc::clone(&self.0);
        async move { shared.link.call(&shared.authority, call).await }.boxed()
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use http_body_util::BodyExt as _;
    use tokio::io::{DuplexStream, duplex};
    use tonic::codegen::Service as _;

    use super::*;

    const BODY_BYTES: usize = 2 * STREAM_WINDOW as usize;

    async fn serve(socket: DuplexStream) {
        let body = Bytes::from(vec![0; BODY_BYTES]);
        let mut connection = h2::server::handshake(socket).await.unwrap();
        while let Some(Ok((_, mut respond))) = connection.accept().await {
            let mut stream = respond
                .send_response(http::Response::new(()), false)
                .unwrap();
            stream.send_data(body.clone(), true).unwrap();
        }
    }

    async fn open(socket: DuplexStream) -> Session {
        let (session, driver) = Session::open(socket, "a:1".to_owned()).await.unwrap();
        tokio::spawn(driver);
        session
    }

    #[tokio::test]
    async fn unread_responses_block_no_other_call() {
        let (near, far) = duplex(1 << 16);
        tokio::spawn(serve(far));
        let (mut session, mut unread) = (open(near).await, Vec::new());
        for _ in 0..100 {
            unread.push(session.call(Call::default()).await.unwrap());
        }
        let last = unread.pop().unwrap().into_body().collect().await.unwrap();
        assert_eq!(last.to_bytes().len(), BODY_BYTES);
    }

    #[tokio::test]
    async fn a_silent_server_keeps_its_connection() {
        let (near, far) = duplex(1 << 16);
        let mut server = Box::pin(serve(far));
        let session = tokio::select! {
            session = open(near) => session,
            () = &mut server => unreachable!(),
        };
        session.silence(RECENT).await;
        assert_eq!(session.responds().now_or_never(), None);
        let server = tokio::spawn(server);
        assert!(session.responds().await);
        server.abort();
        session.silence(RECENT).await;
        assert!(!session.responds().await);
    }
}
