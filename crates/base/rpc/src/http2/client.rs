//! A connection to another member's port, as a transport for generated gRPC clients.
//!
//! It connects on first use and again after a failure, and never retries a call. A caller writes
//! its request into the connection's output itself, so a call crosses only one other task.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use http_body::{Body as _, Frame};
use http2_proto::{AnyThread, Reason, RequestLine, StreamError};
use parking_lot::Mutex;
use tls::Dialer;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::runtime::Handle;
use tokio::time::{Instant, timeout};
use tonic::body::Body;
use tonic::codegen::http::uri::{InvalidUri, PathAndQuery};
use tonic::codegen::http::{self, Uri};
use tonic::{ConnectError, Status};

use super::body::{self, BodySender};
use super::keepalive::Keepalive;
use super::transport::Transport;
use super::{Connection, Stream, config};
use crate::service::Call;

/// Unread response bytes per call.
const STREAM_WINDOW: u32 = 4 << 20;
/// How long the server has to take the last frames of a connection that is no longer used.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The timeouts of a [`Channel`].
#[derive(Debug, Clone, Copy)]
pub struct ChannelSettings {
    /// For connecting, including DNS and TLS.
    pub connect_timeout: Duration,
    /// The server is pinged after this long without input.
    pub ping_interval: Duration,
    /// How long it has to respond, before the connection and its calls fail.
    pub ping_timeout: Duration,
}

/// A connection that its clones share. It closes when they are dropped and its calls have ended.
///
/// A call that the server has certainly not processed fails with a status whose source is a
/// [`ConnectError`].
#[derive(Debug, Clone)]
pub struct Channel(Arc<Target>);

#[derive(Debug)]
struct Target {
    uri: Uri,
    dialer: Dialer,
    settings: ChannelSettings,
    /// Drives the connection, whichever thread makes the first call.
    runtime: Option<Handle>,
    /// The latest attempt to connect.
    link: Mutex<Option<Connecting>>,
}

type Connecting = Shared<BoxFuture<'static, Result<Arc<Link>, Arc<io::Error>>>>;

#[derive(Debug)]
pub(super) struct Link {
    pub(super) client: http2_proto::Client<AnyThread>,
    pub(super) failure: Failure,
}

/// Why a connection has failed.
type Failure = Arc<OnceLock<String>>;

impl Channel {
    /// A channel to `HOST:PORT`, in plain text unless there is a `dialer`. A host name is resolved
    /// for each connection.
    ///
    /// # Errors
    /// The address is malformed.
    pub fn new(
        address: &str,
        dialer: Option<&Dialer>,
        settings: ChannelSettings,
    ) -> Result<Self, InvalidUri> {
        Ok(Self(Arc::new(Target {
            uri: format!("http://{address}").parse()?,
            dialer: dialer.cloned().unwrap_or_else(Dialer::plain),
            settings,
            runtime: Handle::try_current().ok(),
            link: Mutex::default(),
        })))
    }
}

impl tonic::codegen::Service<Call> for Channel {
    type Response = http::Response<Body>;
    type Error = Status;
    type Future = BoxFuture<'static, Result<Self::Response, Status>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, call: Call) -> Self::Future {
        Arc::clone(&self.0).call(call).boxed()
    }
}

impl Link {
    pub(super) async fn call(
        &self,
        authority: &str,
        call: Call,
    ) -> Result<http::Response<Body>, Status> {
        let (head, body) = call.into_parts();
        let has_body = !body.is_end_stream();
        let response = self.open(authority, &head, has_body)?;
        if has_body {
            send_body(body, &response.stream).await;
        }
        let head = loop {
            match poll_fn(|context| response.stream.poll_response(context)).await {
                Ok(head) if head.status.is_informational() => {}
                Ok(head) => break head,
                Err(error) => return Err(response.status_of(error)),
            }
        };
        let headers = head
            .headers
            .to_http()
            .ok_or_else(|| response.status_of(StreamError::HeadTooLarge))?;
        let mut response = http::Response::new(Body::new(response));
        *response.status_mut() = head.status;
        *response.version_mut() = http::Version::HTTP_2;
        *response.headers_mut() = headers;
        Ok(response)
    }

    /// Sends the head of a request.
    fn open(
        &self,
        authority: &str,
        head: &http::request::Parts,
        has_body: bool,
    ) -> Result<ResponseBody, Status> {
        let line = RequestLine {
            method: &head.method,
            scheme: "http",
            authority,
            path: head.uri.path_and_query().map_or("/", PathAndQuery::as_str),
            protocol: None,
        };
        let stream = (self.client)
            .send_request(line, !has_body, |fields| fields.forward_all(&head.headers))
            .map_err(not_processed)?;
        let failure = Arc::clone(&self.failure);
        Ok(ResponseBody { stream, failure })
    }
}

impl Target {
    async fn call(self: Arc<Self>, call: Call) -> Result<http::Response<Body>, Status> {
        let link = self.link().await.map_err(not_processed)?;
        let authority = self.uri.authority().map_or("", |it| it.as_str());
        link.call(authority, call).await
    }

    /// The usable connection, or the attempt to open one. Callers share that, and their timeouts
    /// do not cancel it.
    fn link(&self) -> Connecting {
        let mut latest = self.link.lock();
        let is_current = |it: &&Connecting| match it.peek() {
            Some(Ok(link)) => link.client.is_usable(),
            Some(Err(_)) => false,
            None => true,
        };
        if let Some(current) = latest.as_ref().filter(is_current) {
            return current.clone();
        }
        let connecting = connect(self.dialer.clone(), self.uri.clone(), self.settings);
        let _entered = self.runtime.as_ref().map(Handle::enter);
        let connecting = tokio::spawn(connecting).map(|joined| {
            joined
                .unwrap_or_else(|error| Err(error.into()))
                .map_err(Arc::new)
        });
        let connecting = connecting.boxed().shared();
        tokio::spawn(connecting.clone().map(drop));
        latest.insert(connecting).clone()
    }
}

async fn connect(dialer: Dialer, uri: Uri, settings: ChannelSettings) -> io::Result<Arc<Link>> {
    let socket = timeout(settings.connect_timeout, dialer.dial(uri)).await;
    let timed_out = |_| io::Error::new(io::ErrorKind::TimedOut, "connecting timed out");
    let socket = socket.map_err(timed_out)??;
    let (connection, client) = Connection::shared_client(config(0, STREAM_WINDOW));
    let keepalive = Keepalive::new(settings.ping_interval, settings.ping_timeout);
    let failure = Failure::default();
    let transport = Transport::new(connection, socket, keepalive);
    tokio::spawn(drive(transport, Arc::clone(&failure), drop));
    Ok(Arc::new(Link { client, failure }))
}

/// Runs a connection until it ends. Dropping it then fails its calls.
pub(super) async fn drive<S: AsyncRead + AsyncWrite + Unpin>(
    mut transport: Transport<S>,
    failure: Failure,
    note_input: impl Fn(Instant),
) {
    let running = poll_fn(|context| {
        transport.read(context)?;
        note_input(transport.last_input());
        transport.poll_closed(context)
    });
    match running.await {
        Ok(()) => {
            let closed = poll_fn(|context| transport.poll_shutdown(context));
            let _ = timeout(CLOSE_TIMEOUT, closed).await;
        }
        Err(error) => drop(failure.set(error.to_string())),
    }
}

/// Sends what is ready of a body, which is all of a unary request, and leaves the rest to a task.
async fn send_body(body: Body, stream: &Stream) {
    let mut sender = BodySender::new(body);
    let first = poll_fn(|context| Poll::Ready(sender.poll(stream, context))).await;
    if first.is_pending() {
        let stream = stream.clone();
        tokio::spawn(poll_fn(move |context| sender.poll(&stream, context)));
    }
}

fn not_processed(error: impl std::error::Error + Send + Sync + 'static) -> Status {
    let mut status = Status::unavailable(error.to_string());
    status.set_source(Arc::new(ConnectError(Box::new(error))));
    status
}

/// The receiving side of a call. Dropping it cancels the call, including its request.
struct ResponseBody {
    stream: Stream,
    failure: Failure,
}

impl ResponseBody {
    fn status_of(&self, error: StreamError) -> Status {
        match (error, self.failure.get()) {
            (StreamError::NotProcessed | StreamError::Reset(Reason::REFUSED_STREAM), _) => {
                not_processed(error)
            }
            (StreamError::ConnectionClosed, Some(cause)) => Status::unavailable(cause),
            _ => Status::unavailable(error.to_string()),
        }
    }
}

impl http_body::Body for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(body::poll_frame(&self.stream, context));
        Poll::Ready(frame.map(|frame| frame.map_err(|error| self.status_of(error))))
    }

    fn is_end_stream(&self) -> bool {
        self.stream.is_end_stream()
    }
}

impl Drop for ResponseBody {
    fn drop(&mut self) {
        self.stream.reset(Reason::CANCEL);
    }
}

#[cfg(test)]
mod tests;
