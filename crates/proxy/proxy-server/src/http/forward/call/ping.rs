//! Sends `HEAD /` to one endpoint, to see whether its application responds at all.
//!
//! A connect would not show that, because the kernel accepts connections for a process that hangs.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, header};
use proxy_config::compiled::UpstreamHttp;
use tokio::time::Instant;

use super::request::CallRequest;
use super::transport::Exchange;
use crate::cluster::{
    CallerIdentity, ConnectDeadline, ConnectError, ConnectionScope, Negotiated, Reuse, Upstream,
    acquire_stream, connect,
};
use crate::net::timer::Timer;

/// A request whose response is discarded, and counts for nothing.
pub(in crate::http::forward) struct Ping<'a> {
    pub(in crate::http::forward) upstream: &'a Upstream,
    pub(in crate::http::forward) endpoint: usize,
    pub(in crate::http::forward) http: UpstreamHttp,
    pub(in crate::http::forward) host: &'a str,
    pub(in crate::http::forward) identity: Option<CallerIdentity<'a>>,
}

impl Ping<'_> {
    /// Whether the endpoint let the time pass. Any status counts as a response, and so does a reset.
    pub(in crate::http::forward) async fn times_out(&self, timeout: Duration) -> bool {
        let Some(request) = self.request() else {
            return false;
        };
        let started = Instant::now();
        let (timer, due) = (&mut Timer::new(started), || Some(started + timeout));
        let transport = match self.open(timer, ConnectDeadline(&due)).await {
            Ok(transport) => transport,
            // The accept queue of a process that hangs fills up.
            Err(ConnectError::TimedOut | ConnectError::DeadlineWhileConnecting(_)) => return true,
            Err(_) => return false,
        };
        let exchange = Exchange {
            upstream: self.upstream,
            endpoint: self.endpoint,
            request: &request,
            body_bytes_max: 0,
        };
        // The wait for a connection may not have been the endpoint's doing.
        let deadline = Instant::now() + timeout;
        let exchanging = pin!(exchange.run(transport));
        timer.until(|| Some(deadline), exchanging).await.is_err()
    }

    fn request(&self) -> Option<CallRequest> {
        let build = |request: http::request::Builder| {
            let request = request.body(Bytes::new()).ok()?;
            CallRequest::new(request, &self.upstream.cluster.name).ok()
        };
        build(Request::head("/").header(header::HOST, self.host))
            .or_else(|| build(Request::head("/")))
    }

    async fn open(
        &self,
        timer: &mut Timer,
        deadline: ConnectDeadline<'_>,
    ) -> Result<Negotiated, ConnectError> {
        let (upstream, endpoint) = (self.upstream, self.endpoint);
        let sni = upstream.auto_sni(self.host);
        let reuse = Reuse::Allowed(ConnectionScope {
            host: sni.as_deref(),
            identity: self.identity,
            ..ConnectionScope::default()
        });
        if self.http == UpstreamHttp::H1 {
            let connection = connect(upstream, endpoint, reuse, timer, deadline).await;
            return connection.map(Negotiated::Http1);
        }
        acquire_stream(upstream, endpoint, reuse, timer, deadline).await
    }
}
