//! The upstream side of a TCP connection: a socket, or a tunnel to an instance of a Service.

use std::rc::Rc;

use http::StatusCode;
use proxy_balance::PickContext;
use proxy_config::compiled::Labels;
use smallvec::SmallVec;
use tokio::time::Instant;

use crate::cluster::{
    AttemptOutcome, ConnectDeadline, ConnectError, Connection, ConnectionScope, Negotiated, Permit,
    REDELIVERIES_MAX, Reuse, StreamSlot, Upstream, acquire_stream, connect,
};
use crate::context::Worker;
use crate::http::address_key;
use crate::net::timer::Timer;
use crate::protocol::http2::tunnel::{Tunnel, TunnelError};
use crate::protocol::io::ResponseError;
use crate::stats::flags::ResponseFlag;

/// The maximum number of a Cluster's endpoints that are tried for one downstream connection.
const CONNECT_ATTEMPTS_MAX: usize = 3;

/// An established upstream side.
#[derive(Debug)]
// One for each connection, in the future that serves it.
#[allow(clippy::large_enum_variant)]
pub(super) enum Link {
    Socket(Connection),
    Tunnel {
        tunnel: Tunnel,
        _slot: StreamSlot,
        _permit: Permit,
    },
}

/// Why an attempt has no link.
enum Failure {
    /// The endpoint is at fault. Another one may work.
    Endpoint,
    /// The pooled connection was closing. A new one may work.
    Stale,
    /// No endpoint would do better.
    Final(ResponseFlag),
}

impl From<ConnectError> for Failure {
    fn from(error: ConnectError) -> Self {
        match error {
            ConnectError::Overflow => Self::Final(ResponseFlag::UpstreamOverflow),
            ConnectError::NoCertificate => Self::Final(ResponseFlag::UpstreamConnectFailure),
            _ => Self::Endpoint,
        }
    }
}

impl From<TunnelError> for Failure {
    fn from(error: TunnelError) -> Self {
        match error {
            TunnelError::NoResponse(ResponseError::NotProcessed) => Self::Stale,
            TunnelError::NoResponse(_) => Self::Endpoint,
            TunnelError::Declined(StatusCode::FORBIDDEN) => Self::Final(ResponseFlag::FilterDenied),
            TunnelError::Declined(_) => Self::Final(ResponseFlag::UpstreamConnectFailure),
        }
    }
}

/// Establishes the upstream side of one downstream connection.
pub(super) struct Dialer<'a> {
    pub(super) worker: &'a Worker,
    pub(super) upstream: &'a Rc<Upstream>,
    pub(super) subset: Option<&'a Labels>,
    pub(super) scope: ConnectionScope<'a>,
}

impl Dialer<'_> {
    /// Connects to an endpoint, and tries another after a failure. Reports the index of each to
    /// `on_attempt`, and returns that of the last.
    pub(super) async fn dial(
        &self,
        timer: &mut Timer,
        on_attempt: impl Fn(usize),
    ) -> Result<(Link, usize), ResponseFlag> {
        let upstream = self.upstream;
        let mut failed = SmallVec::<[usize; CONNECT_ATTEMPTS_MAX]>::new();
        loop {
            let Some(endpoint) = self.pick(&failed) else {
                upstream.counters().none_healthy.increment();
                return Err(ResponseFlag::NoHealthyUpstream);
            };
            on_attempt(endpoint);
            let started = Instant::now();
            match self.attempt(endpoint, timer).await {
                Ok(link) => {
                    upstream.record_response(endpoint, 200, started);
                    return Ok((link, endpoint));
                }
                Err(Failure::Final(flag)) => return Err(flag),
                Err(Failure::Stale) => {}
                Err(Failure::Endpoint) => {
                    let elapsed = || started.elapsed();
                    upstream.record_failure(endpoint, AttemptOutcome::LocalFailure, elapsed);
                }
            }
            failed.push(endpoint);
            if failed.len() >= self.attempts_max() {
                return Err(ResponseFlag::UpstreamConnectFailure);
            }
            upstream.counters().retries.increment();
        }
    }

    fn attempts_max(&self) -> usize {
        let endpoints = self.upstream.endpoints.len();
        match self.upstream.cluster.service {
            None => endpoints.min(CONNECT_ATTEMPTS_MAX),
            // One more than there are instances, because a pooled connection may be stale.
            Some(_) => endpoints.min(REDELIVERIES_MAX) + 1,
        }
    }

    fn pick(&self, avoid: &[usize]) -> Option<usize> {
        let upstream = self.upstream;
        let hashes = upstream.cluster.balance.is_hashing();
        let addresses = self.scope.addresses.filter(|_| hashes);
        let key = addresses.map(|addresses| address_key(addresses.client.ip()));
        let group = upstream.group(self.subset)?;
        upstream.pick(&mut self.worker.rng(), group, PickContext { key, avoid })
    }

    async fn attempt(&self, endpoint: usize, timer: &mut Timer) -> Result<Link, Failure> {
        if self.upstream.cluster.service.is_some() {
            // Boxed, so that it does not enlarge the future of every other connection.
            return Box::pin(self.open_tunnel(endpoint, timer)).await;
        }
        let (reuse, deadline) = (Reuse::Never(self.scope), ConnectDeadline(&|| None));
        let connection = connect(self.upstream, endpoint, reuse, timer, deadline).await?;
        Ok(Link::Socket(connection))
    }

    async fn open_tunnel(&self, endpoint: usize, timer: &mut Timer) -> Result<Link, Failure> {
        let upstream = self.upstream;
        let permit = upstream.tunnel_permit();
        let permit = permit.map_err(|_| Failure::Final(ResponseFlag::UpstreamOverflow))?;
        let authority = upstream
            .tunnel_authority(endpoint)
            .ok_or(Failure::Endpoint)?;
        let (reuse, deadline) = (Reuse::Allowed(self.scope), ConnectDeadline(&|| None));
        let Negotiated::Http2(slot) =
            acquire_stream(upstream, endpoint, reuse, timer, deadline).await?
        else {
            return Err(Failure::Endpoint);
        };
        // Longer than the instance's node takes to give up on its own connect.
        let deadline = Instant::now() + 2 * upstream.cluster.connect_timeout;
        let opened = timer.until(|| Some(deadline), Tunnel::open(slot.opener(), &authority));
        let tunnel = opened.await.map_err(|_| Failure::Endpoint)??;
        Ok(Link::Tunnel {
            tunnel,
            _slot: slot,
            _permit: permit,
        })
    }
}
