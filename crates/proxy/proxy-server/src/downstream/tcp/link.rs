//! The upstream side of a TCP connection: a socket, or a tunnel to an instance of a Service.

use std::pin::{Pin, pin};
use std::rc::Rc;
use std::time::Duration;

use http::StatusCode;
use proxy_balance::PickContext;
use proxy_config::compiled::Labels;
use smallvec::SmallVec;
use tokio::time::{Instant, sleep};

use crate::cluster::{
    ConnectDeadline, ConnectError, Connection, ConnectionScope, Endpoint, InstanceWait, Negotiated,
    Permit, REDELIVERIES_MAX, Reuse, StreamSlot, Undelivered, Upstream, abandon_when,
    acquire_stream, connect,
};
use crate::context::Worker;
use crate::http::address_key;
use crate::net::bind::Transport;
use crate::net::timer::Timer;
use crate::protocol::http2::tunnel::{Tunnel, TunnelError};
use crate::protocol::io::ResponseError;
use crate::stats::flags::ResponseFlag;

/// The maximum number of a Cluster's endpoints that are tried for one downstream connection.
const CONNECT_ATTEMPTS_MAX: usize = 3;
/// How often a tunnel that is being opened looks whether its connection has fallen silent.
const SILENCE_TICK: Duration = Duration::from_millis(250);

/// An established upstream side.
#[derive(Debug)]
pub(super) enum Link {
    Socket(Box<Connection>),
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
    /// The pooled connection was closing, or the connect was abandoned. Another attempt may work.
    Interrupted,
    /// No endpoint would do better.
    Final(ResponseFlag),
}

/// Why no endpoint gave a link.
struct DialError {
    flag: ResponseFlag,
    /// Set if an instance that returns would help.
    cause: Option<Undelivered>,
}

impl From<ConnectError> for Failure {
    fn from(error: ConnectError) -> Self {
        match error {
            ConnectError::Overflow => Self::Final(ResponseFlag::UpstreamOverflow),
            ConnectError::NoCertificate => Self::Final(ResponseFlag::UpstreamConnectFailure),
            ConnectError::Abandoned => Self::Interrupted,
            _ => Self::Endpoint,
        }
    }
}

impl From<TunnelError> for Failure {
    fn from(error: TunnelError) -> Self {
        match error {
            TunnelError::NoResponse(ResponseError::NotProcessed) => Self::Interrupted,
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
    /// Restricts the choice to the instances of a Service that have this name.
    pub(super) instance_name: Option<&'a str>,
    pub(super) scope: ConnectionScope<'a>,
}

impl Dialer<'_> {
    /// Connects to an endpoint, which may mean waiting for an instance of a Service to return.
    /// Reports the index of each endpoint that it tries to `on_attempt`.
    pub(super) async fn dial(
        &self,
        timer: &mut Timer,
        on_attempt: impl Fn(&Rc<Upstream>, usize),
    ) -> Result<(Link, Rc<Endpoint>), ResponseFlag> {
        let (mut upstream, mut wait) = (self.upstream.clone(), InstanceWait::default());
        if upstream.is_sample.get() {
            upstream = Box::pin(self.worker.complete_sample(upstream)).await;
        }
        loop {
            let dialer = Dialer {
                upstream: &upstream,
                ..*self
            };
            let DialError { flag, cause } = match dialer.try_endpoints(timer, &on_attempt).await {
                Ok((link, endpoint)) => return Ok((link, upstream.endpoints[endpoint].clone())),
                Err(error) => error,
            };
            let Some(pause) = cause.and_then(|it| wait.claim(&upstream, it, self.instance_name))
            else {
                if cause == Some(Undelivered::NoInstance) {
                    upstream.counters().none_healthy.increment();
                }
                return Err(flag);
            };
            let delay = pause.duration(&mut *self.worker.rng());
            sleep(delay).await;
            let current = self.worker.routing().upstream(&upstream.configured);
            upstream = current.ok_or(ResponseFlag::NoCluster)?;
        }
    }

    /// Connects to an endpoint, and tries another after a failure.
    async fn try_endpoints(
        &self,
        timer: &mut Timer,
        on_attempt: impl Fn(&Rc<Upstream>, usize),
    ) -> Result<(Link, usize), DialError> {
        let upstream = self.upstream;
        let mut failed = SmallVec::<usize, CONNECT_ATTEMPTS_MAX>::new();
        loop {
            let endpoint = self.pick(&failed).ok_or(DialError {
                flag: ResponseFlag::NoHealthyUpstream,
                cause: Some(Undelivered::NoInstance),
            })?;
            on_attempt(upstream, endpoint);
            let started = Instant::now();
            let is_last = failed.len() + 1 >= self.attempts_max();
            match self.attempt(endpoint, is_last, timer).await {
                Ok(link) => {
                    upstream.record_response(endpoint, 200, started);
                    upstream.shared.absence.note_delivery(self.instance_name);
                    return Ok((link, endpoint));
                }
                Err(Failure::Final(flag)) => return Err(DialError { flag, cause: None }),
                Err(Failure::Interrupted) => {}
                Err(Failure::Endpoint) => upstream.record_connect_failure(endpoint),
            }
            failed.push(endpoint);
            if is_last {
                return Err(DialError {
                    flag: ResponseFlag::UpstreamConnectFailure,
                    cause: Some(Undelivered::Refused),
                });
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
        if let Some(name) = self.instance_name {
            return upstream.pick_named(name, avoid);
        }
        let hashes = upstream.cluster.balance.is_hashing();
        let addresses = self.scope.addresses.filter(|_| hashes);
        let key = addresses.map(|addresses| address_key(addresses.client.ip()));
        let group = upstream.group(self.subset)?;
        upstream.pick(&mut self.worker.rng(), group, PickContext { key, avoid })
    }

    async fn attempt(
        &self,
        endpoint: usize,
        is_last: bool,
        timer: &mut Timer,
    ) -> Result<Link, Failure> {
        if self
            .worker
            .routing()
            .is_loop(self.upstream, endpoint, Transport::Tcp)
        {
            return Err(Failure::Final(ResponseFlag::LoopDetected));
        }
        if self.upstream.cluster.service.is_some() {
            // Boxed, so that it does not enlarge the future of every other connection.
            return Box::pin(self.open_tunnel(endpoint, is_last, timer)).await;
        }
        let (reuse, deadline) = (Reuse::Never(self.scope), ConnectDeadline(&|| None));
        let connecting = pin!(connect(self.upstream, endpoint, reuse, timer, deadline));
        let connection = self.while_reachable(endpoint, is_last, connecting).await?;
        Ok(Link::Socket(connection))
    }

    /// Awaits `opening`, unless the endpoint becomes unreachable and another can take the connection.
    async fn while_reachable<T>(
        &self,
        endpoint: usize,
        is_last: bool,
        opening: Pin<&mut impl Future<Output = Result<T, ConnectError>>>,
    ) -> Result<T, ConnectError> {
        if is_last || self.instance_name.is_some() {
            return opening.await;
        }
        let upstream = self.upstream;
        let has_alternative =
            |group| upstream.has_alternative(group, &upstream.endpoints[endpoint]);
        let should_abandon = || {
            upstream.is_unreachable(endpoint)
                && upstream.group(self.subset).is_some_and(has_alternative)
        };
        abandon_when(opening, should_abandon).await
    }

    async fn open_tunnel(
        &self,
        endpoint: usize,
        is_last: bool,
        timer: &mut Timer,
    ) -> Result<Link, Failure> {
        let upstream = self.upstream;
        let permit = upstream.tunnel_permit();
        let permit = permit.map_err(|_| Failure::Final(ResponseFlag::UpstreamOverflow))?;
        let authority = upstream
            .tunnel_authority(endpoint)
            .ok_or(Failure::Endpoint)?;
        let (reuse, deadline) = (Reuse::Allowed(self.scope), ConnectDeadline(&|| None));
        let negotiated = {
            let acquiring = pin!(acquire_stream(upstream, endpoint, reuse, timer, deadline));
            self.while_reachable(endpoint, is_last, acquiring).await?
        };
        let Negotiated::Http2(slot) = negotiated else {
            return Err(Failure::Endpoint);
        };
        // Longer than the instance's node takes to give up on its own connect.
        let deadline = Instant::now() + 2 * upstream.cluster.connect_timeout;
        let opened = timer.until(|| Some(deadline), Tunnel::open(slot.opener(), &authority));
        let tunnel = tokio::select! {
            biased;
            opened = opened => opened.map_err(|_| Failure::Endpoint)??,
            () = fall_silent(&slot) => return Err(Failure::Endpoint),
        };
        Ok(Link::Tunnel {
            tunnel,
            _slot: slot,
            _permit: permit,
        })
    }
}

/// Completes when the instance's node has fallen silent.
async fn fall_silent(slot: &StreamSlot) {
    let _awaiting = slot.contact().await_response();
    while slot.contact().silence().is_none() {
        sleep(SILENCE_TICK).await;
    }
}
