//! Passes the calls of one local connection to a server, without decoding or repeating them.
//!
//! Each local connection has its own connection to a server, whose flow control and limits therefore
//! apply to that client alone.

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioTimer};
use node_trust::identity::local::LocalIdentity;
use proxy_config::compiled::ResourceName;
use rpc::Call;
use store_api::verdict::Proposed;
use store_server::rejection;
use tls::Dialer;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep, timeout};
use tonic::body::Body;
use tonic::codegen::http::{Request, Response, Uri, header};
use tonic::codegen::{Service as _, StdError};
use tonic::{Code, Status};

use super::{body, envelope};
use crate::servers::{self, DIAL_STAGGER};

/// How long a server may take to accept a connection and respond to the probe.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);

/// How long a call that requires a leader waits for a server with one. etcd's clients give up a watch
/// that is refused while it resumes, which would otherwise happen during an election.
const ELECTION_WAIT: Duration = Duration::from_secs(4);

/// A silent server is pinged after this long, and given up after as long again.
const PING_INTERVAL: Duration = Duration::from_secs(5);

/// Small against the connection's window, so that an unread watch does not stall other calls.
const STREAM_WINDOW: u32 = 256 << 10;

/// The node's identity, once its control plane has started.
pub(crate) type NodeIdentity = watch::Receiver<Option<LocalIdentity>>;

/// The relay of one local connection.
pub(crate) struct Relay {
    pub(crate) service: ResourceName,
    identity: NodeIdentity,
    server: Mutex<Option<SendRequest<Body>>>,
}

impl Relay {
    pub(crate) fn new(service: ResourceName, identity: NodeIdentity) -> Self {
        Self {
            service,
            identity,
            server: Mutex::default(),
        }
    }

    pub(crate) async fn forward(&self, call: Call) -> Response<Body> {
        let needs_leader =
            call.headers().contains_key("hasleader") && call.uri().path() != envelope::PROBE_PATH;
        let mut server = match self.server(needs_leader).await {
            Ok(server) => server,
            Err(cause) => {
                let message = format!("skein: the node reaches no server: {cause}");
                return rejection(&call, Proposed::No.mark(Status::unavailable(message)));
            }
        };
        let mut blank = Call::default();
        blank.headers_mut().clone_from(call.headers());
        let response = match server
            .send_request(envelope::wrap(call, &self.service))
            .await
        {
            Ok(response) => body::until(response.map(Body::new), Box::pin(std::future::pending())),
            Err(_) => rejection(
                &blank,
                Status::unavailable("skein: the node lost its connection to a server"),
            ),
        };
        let code = Status::from_header_map(response.headers()).map(|it| it.code());
        let has_failed = response.status().is_server_error()
            || matches!(
                code,
                Some(Code::Unavailable | Code::DeadlineExceeded | Code::DataLoss)
            );
        // The next call selects a server again, unless one is doing so now. Open streams continue.
        if has_failed && let Ok(mut server) = self.server.try_lock() {
            *server = None;
        }
        response
    }

    async fn server(&self, needs_leader: bool) -> Result<SendRequest<Body>, String> {
        let deadline = Instant::now() + ELECTION_WAIT;
        let mut server = self.server.lock().await;
        if let Some(open) = server.as_ref().filter(|it| !it.is_closed()) {
            return Ok(open.clone());
        }
        loop {
            let (selected, has_leader) = self.select().await?;
            if has_leader || !needs_leader || Instant::now() >= deadline {
                return Ok(server.insert(selected).clone());
            }
            sleep(DIAL_STAGGER).await;
        }
    }

    /// The first server with a leader, or else one that can still serve stale reads.
    async fn select(&self) -> Result<(SendRequest<Body>, bool), String> {
        let mut identity = self.identity.clone();
        drop(timeout(CONNECT_TIMEOUT, identity.wait_for(Option::is_some)).await);
        let identity = identity.borrow().clone().ok_or("it is still starting")?;
        let mut probes = FuturesUnordered::new();
        for (position, address) in (0_u32..).zip(servers::addresses(&identity)) {
            let dialer = identity.dialer();
            probes.push(async move {
                sleep(DIAL_STAGGER * position).await;
                match timeout(CONNECT_TIMEOUT, self.probe(&address, dialer)).await {
                    Ok(result) => result.map_err(|error| format!("{address}: {error}")),
                    Err(_) => Err(format!("{address}: timed out")),
                }
            });
        }
        let mut fallback = Err("none is known".to_owned());
        while let Some(result) = probes.next().await {
            match result {
                Ok((_, true)) => return result,
                result => fallback = fallback.or(result),
            }
        }
        fallback
    }

    /// Connects, and returns whether the server has a leader.
    async fn probe(
        &self,
        address: &str,
        mut dialer: Dialer,
    ) -> Result<(SendRequest<Body>, bool), StdError> {
        let uri: Uri = format!("https://{address}").parse()?;
        let stream = dialer.call(uri).await?;
        let (mut server, connection) = Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .initial_stream_window_size(STREAM_WINDOW)
            .keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_INTERVAL)
            .keep_alive_while_idle(true)
            .handshake::<_, Body>(stream)
            .await?;
        // It ends with its last sender and stream.
        tokio::spawn(connection);
        let empty_message = Body::new("\0".repeat(5));
        let probe = Request::post(envelope::PROBE_PATH)
            .header(header::CONTENT_TYPE, "application/grpc")
            .header("hasleader", "true")
            .body(empty_message)?;
        let response = server
            .send_request(envelope::wrap(probe, &self.service))
            .await?;
        match Status::from_header_map(response.headers()) {
            None => Ok((server, true)),
            Some(status) if status.code() == Code::Unavailable => Ok((server, false)),
            Some(status) => Err(status.message().into()),
        }
    }
}
