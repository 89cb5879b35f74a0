//! Sends a filter's own request to a cluster.
//!
//! A call has no client, listener or route, so it uses the cluster directly instead of `dispatch`.
//! It shares the load balancer, pools, limits, outlier detection and metrics with proxied requests.

pub(super) mod ping;
mod request;
mod transport;

use std::pin::pin;
use std::rc::{Rc, Weak};
use std::time::Duration;

use bytes::Bytes;
use proxy_balance::{EndpointGroups, PickContext};
use proxy_client::{Error, Limits, Response};
use proxy_config::compiled::{ResourceName, UpstreamHttp};
use proxy_filters::{ClusterClient, LocalFuture};
use smallvec::SmallVec;
use tokio::time::Instant;

use self::request::CallRequest;
use self::transport::{Exchange, ExchangeError};
use crate::cluster::{
    AttemptOutcome, ConnectDeadline, ConnectError, ConnectionScope, Negotiated, Reuse, Upstream,
    acquire_stream, connect,
};
use crate::context::Worker;
use crate::http::request::record::status_class;
use crate::net::timer::Timer;
use crate::protocol::grpc;
use crate::protocol::io::ResponseError;
use crate::stats::counters::GaugeGuard;

/// Maximum number of attempts. Only a request that found no working connection gets another.
const ATTEMPTS_MAX: usize = 3;
/// The most endpoints that one pick skips.
const AVOIDED_MAX: usize = 8;
/// A longer timeout is shortened to this, so that the deadline cannot overflow.
const TIMEOUT_MAX: Duration = Duration::from_secs(24 * 3600);
const OVERFLOW: &str = "the cluster is at its limit of connections or requests";

/// A worker's [`ClusterClient`].
pub(crate) struct ClusterCalls {
    /// Weak, because the worker owns the filters that own this.
    worker: Weak<Worker>,
}

impl ClusterCalls {
    pub(crate) fn new(worker: &Rc<Worker>) -> Self {
        Self {
            worker: Rc::downgrade(worker),
        }
    }
}

impl ClusterClient for ClusterCalls {
    fn send(
        &self,
        cluster: &ResourceName,
        request: http::Request<Bytes>,
        limits: Limits,
    ) -> LocalFuture<'static, Result<Response, Error>> {
        let (worker, cluster) = (self.worker.clone(), cluster.clone());
        Box::pin(async move {
            // Looked up only now, because filters start just before their config is installed.
            let upstream = find_upstream(&worker, &cluster)?;
            let started = Instant::now();
            let call = Call {
                worker,
                upstream: &upstream,
                request: CallRequest::new(request, &cluster)?,
                deadline: started + limits.timeout.min(TIMEOUT_MAX),
                body_bytes_max: limits.body_bytes_max,
            };
            let _active = GaugeGuard::new(&upstream.counters().requests_active);
            let result = call.run(&mut Timer::new(started)).await;
            upstream.counters().time.record(started.elapsed());
            result
        })
    }
}

fn find_upstream(worker: &Weak<Worker>, name: &ResourceName) -> Result<Rc<Upstream>, Error> {
    let upstream = worker.upgrade().and_then(|worker| {
        let routing = worker.routing();
        routing.upstream(routing.config.clusters.get(name)?)
    });
    upstream.ok_or_else(|| Error::Failed(format!("this node has no cluster {name}")))
}

fn failure(text: &str) -> Error {
    Error::Failed(text.to_owned())
}

/// What all attempts of a call share.
struct Call<'a> {
    worker: Weak<Worker>,
    upstream: &'a Upstream,
    request: CallRequest,
    deadline: Instant,
    body_bytes_max: usize,
}

/// Why an attempt has no response.
enum AttemptError {
    /// The endpoint did not process the request, so another one may.
    NotSent(Error),
    /// The endpoint closed a pooled connection, so a new one may work.
    Stale(Error),
    Final(Error),
}

impl Call<'_> {
    async fn run(&self, timer: &mut Timer) -> Result<Response, Error> {
        let upstream = self.upstream;
        let _permit = upstream
            .request_permit(upstream.cluster.http)
            .map_err(|_| failure(OVERFLOW))?;
        let mut failed = SmallVec::<usize, ATTEMPTS_MAX>::new();
        let (mut attempts, mut may_reuse) = (0, true);
        loop {
            let Some(endpoint) = self.pick(&failed) else {
                upstream.counters().none_healthy.increment();
                return Err(failure("the cluster has no healthy endpoint"));
            };
            attempts += 1;
            let (error, can_retry) = match self.attempt(endpoint, may_reuse, timer).await {
                Ok(response) => return Ok(response),
                Err(AttemptError::Final(error)) => {
                    // It may have been processed, so only later calls move to another endpoint.
                    if matches!(error, Error::Timeout) {
                        upstream.doubt(endpoint);
                    }
                    (error, false)
                }
                Err(AttemptError::Stale(error)) => {
                    may_reuse = false;
                    (error, true)
                }
                Err(AttemptError::NotSent(error)) => {
                    failed.push(endpoint);
                    (error, upstream.has_other_than(EndpointGroups::ALL, &failed))
                }
            };
            if !can_retry || attempts == ATTEMPTS_MAX {
                return Err(error);
            }
        }
    }

    /// Picks an endpoint whose machine may have fallen silent only if it finds no other.
    fn pick(&self, failed: &[usize]) -> Option<usize> {
        let worker = self.worker.upgrade()?;
        let draw = |avoid: &[usize]| {
            let (rng, context) = (&mut worker.rng(), PickContext { key: None, avoid });
            self.upstream.pick(rng, EndpointGroups::ALL, context)
        };
        let first = draw(failed)?;
        let mut avoid: SmallVec<usize, AVOIDED_MAX> = failed.into();
        let mut picked = first;
        while self.upstream.is_doubted(picked) {
            avoid.push(picked);
            match draw(&avoid) {
                Some(other) if !avoid.contains(&other) && avoid.len() < AVOIDED_MAX => {
                    picked = other
                }
                _ => return Some(first),
            }
        }
        Some(picked)
    }

    async fn attempt(
        &self,
        endpoint: usize,
        may_reuse: bool,
        timer: &mut Timer,
    ) -> Result<Response, AttemptError> {
        let upstream = self.upstream;
        let _in_use = upstream.endpoints[endpoint].enter();
        let opened = self.open(endpoint, may_reuse, timer).await;
        let transport = opened.map_err(|error| self.connect_failure(endpoint, &error))?;
        let is_reused = match &transport {
            Negotiated::Http1(connection) => connection.reused,
            Negotiated::Http2(slot) => slot.reused,
        };
        upstream.counters().requests.increment();
        let sent = Instant::now();
        let exchange = Exchange {
            upstream,
            endpoint,
            request: &self.request,
            body_bytes_max: self.body_bytes_max,
        };
        let exchanging = pin!(exchange.run(transport));
        let result = timer.until(|| Some(self.deadline), exchanging).await;
        let (error, outcome) = match result {
            Ok(Ok(response)) => {
                self.record_response(endpoint, &response, sent);
                return Ok(response);
            }
            Ok(Err(error)) => self.exchange_failure(error, is_reused),
            Err(_) => {
                upstream.counters().timeouts.increment();
                let error = AttemptError::Final(Error::Timeout);
                (error, Some(AttemptOutcome::LocalFailure))
            }
        };
        // A client can choose the size of a head that is passed on.
        if let Some(outcome) = outcome
            && !(matches!(outcome, AttemptOutcome::Broken)
                && self.request.is_oversized(upstream, endpoint))
        {
            upstream.record_failure(endpoint, outcome, || sent.elapsed());
        }
        Err(error)
    }

    async fn open(
        &self,
        endpoint: usize,
        may_reuse: bool,
        timer: &mut Timer,
    ) -> Result<Negotiated, ConnectError> {
        let upstream = self.upstream;
        let sni = upstream.auto_sni(self.request.host());
        let scope = ConnectionScope {
            host: sni.as_deref(),
            // A call that is sent again may be what ended its first connection.
            is_exclusive: !may_reuse || self.request.is_oversized(upstream, endpoint),
            ..ConnectionScope::default()
        };
        let reuse = match may_reuse {
            true => Reuse::Allowed(scope),
            false => Reuse::Never(scope),
        };
        let deadline = ConnectDeadline(&|| Some(self.deadline));
        if upstream.cluster.http == UpstreamHttp::H1 {
            let connection = connect(upstream, endpoint, reuse, timer, deadline).await;
            return connection.map(Negotiated::Http1);
        }
        Box::pin(acquire_stream(upstream, endpoint, reuse, timer, deadline)).await
    }

    fn record_response(&self, endpoint: usize, response: &Response, sent: Instant) {
        let status = response.status.as_u16();
        let effective = grpc::effective_status(status, &response.headers.iter().collect());
        self.upstream.record_response(endpoint, effective, sent);
        if let Some(class) = status_class(status) {
            self.upstream.counters().responses[class].increment();
        }
    }

    /// Records a failure to get a connection.
    fn connect_failure(&self, endpoint: usize, error: &ConnectError) -> AttemptError {
        let upstream = self.upstream;
        let target = &upstream.endpoints[endpoint];
        let blame = || upstream.record_connect_failure(endpoint);
        let cause = match error {
            ConnectError::Overflow => return AttemptError::Final(failure(OVERFLOW)),
            ConnectError::NoCertificate => {
                return AttemptError::Final(failure("a filter cannot call a Service"));
            }
            ConnectError::DeadlineExceeded | ConnectError::DeadlineWhileConnecting(_) => {
                upstream.counters().timeouts.increment();
                if matches!(error, ConnectError::DeadlineWhileConnecting(_)) {
                    target.backoff.record(false);
                    blame();
                }
                return AttemptError::Final(Error::Timeout);
            }
            ConnectError::Failed(error) => error.to_string(),
            ConnectError::TimedOut | ConnectError::Abandoned => {
                "the connect timeout expired".to_owned()
            }
            ConnectError::Tls(Some(kind)) => format!("the TLS handshake failed ({})", kind.label()),
            ConnectError::Tls(None) | ConnectError::SniMismatch(_) => {
                "the TLS handshake failed".to_owned()
            }
        };
        if !matches!(error, ConnectError::SniMismatch(_)) {
            blame();
        }
        let text = format!("cannot connect to {}: {cause}", target.label);
        AttemptError::NotSent(Error::Failed(text))
    }

    /// Counts a failed exchange. Returns what it means for the call, and for outlier detection.
    fn exchange_failure(
        &self,
        error: ExchangeError,
        is_reused: bool,
    ) -> (AttemptError, Option<AttemptOutcome>) {
        use ResponseError::{ConnectionClosed, NotProcessed, Refused, StreamReset};
        let counters = self.upstream.counters();
        if let ExchangeError::Head(ConnectionClosed | StreamReset) | ExchangeError::Body(_) = error
        {
            counters.resets_received.increment();
        }
        let described = Error::from(error);
        let broken = Some(AttemptOutcome::Broken);
        match error {
            ExchangeError::Head(ConnectionClosed | NotProcessed) if is_reused => {
                (AttemptError::Stale(described), None)
            }
            ExchangeError::Head(NotProcessed | Refused) => {
                (AttemptError::NotSent(described), broken)
            }
            ExchangeError::TooLarge => {
                counters.resets_sent.increment();
                (AttemptError::Final(described), None)
            }
            _ => (AttemptError::Final(described), broken),
        }
    }
}
