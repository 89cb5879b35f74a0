//! Adds handshakes, TCP connections and UDP sessions to the node's reports.
//!
//! They are counted when they open, because they may last for hours.

use std::fmt::Display;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use mesh_report::cause::Cause;
use mesh_report::report::Failure;
use proxy_config::compiled::Protocol;
use tokio::time::Instant;

use crate::cluster::Upstream;
use crate::context::{ActiveListener, Worker};
use crate::http::reply::ReplyReason;
use crate::http::request::record::DENIED_REMOTELY;
use crate::stats::failures::excerpt;
use crate::stats::flags::ResponseFlag;
use crate::stats::flows::{FlowCounters, FlowParts};
use crate::stats::outcome::OutcomeClass;
use crate::stats::signal::Signal;

/// What is known about a connection or session when it opens, or fails to.
#[derive(Debug, Clone, Copy)]
pub(super) struct Opening<'a> {
    pub(super) worker: &'a Worker,
    pub(super) listener: &'a ActiveListener,
    pub(super) client: SocketAddr,
    pub(super) upstream: Option<&'a Upstream>,
    /// The index in `upstream` of the endpoint that was tried last.
    pub(super) endpoint: Option<usize>,
    /// The SNI of a passthrough connection, or of a failed handshake.
    pub(super) server_name: Option<&'a str>,
    pub(super) duration: Duration,
}

impl<'a> Opening<'a> {
    pub(super) fn new(
        worker: &'a Worker,
        listener: &'a ActiveListener,
        client: SocketAddr,
    ) -> Self {
        Self {
            worker,
            listener,
            client,
            upstream: None,
            endpoint: None,
            server_name: None,
            duration: Duration::ZERO,
        }
    }

    pub(super) fn succeeded(&self) {
        self.count(OutcomeClass::Success, Signal::Session);
    }

    /// Reports that it reached no endpoint.
    pub(super) fn failed(&self, flag: ResponseFlag) {
        let class = OutcomeClass::of_failed_connection(flag);
        let is_service_call = self.upstream.is_some_and(|it| it.cluster.service.is_some());
        let signal = Signal::of_failed_connection(flag, is_service_call);
        self.count(class, signal);
        let details = match signal {
            Signal::RemoteDenial => DENIED_REMOTELY,
            Signal::RemoteError => {
                "the instance or its node cannot be reached (see skein services)"
            }
            _ => details(flag),
        };
        self.keep(class, Some(flag), &details);
    }

    /// Reports that the endpoint of a UDP session that had opened is unreachable or silent.
    pub(super) fn failed_later(&self, flag: ResponseFlag) {
        self.counters().count_late_error();
        self.keep(OutcomeClass::Error, Some(flag), &details(flag));
    }

    /// Reports that its PROXY header or its caller was not acceptable.
    pub(super) fn rejected(&self, details: &dyn Display) {
        self.count(OutcomeClass::ClientError, Signal::RejectedConnection);
        self.keep(OutcomeClass::ClientError, None, details);
    }

    pub(super) fn handshake_succeeded(&self) {
        self.counters().count_signal(Signal::Handshake);
    }

    /// Reports that either side rejected the TLS handshake.
    pub(super) fn handshake_rejected(&self, details: &dyn Display) {
        self.counters().count(OutcomeClass::ClientError, None);
        self.handshake_failed(details);
    }

    /// Reports a TLS handshake that did not complete. It is not among the requests.
    pub(super) fn handshake_failed(&self, details: &dyn Display) {
        self.counters().count_signal(Signal::FailedHandshake);
        self.keep(OutcomeClass::ClientError, None, details);
    }

    pub(super) fn counters(&self) -> Rc<FlowCounters> {
        self.worker.flows.get(self.flow())
    }

    fn count(&self, class: OutcomeClass, signal: Signal) {
        let counters = self.counters();
        counters.count(class, None);
        counters.count_signal(signal);
    }

    fn flow(&self) -> FlowParts<'a> {
        FlowParts {
            listener: &self.listener.label,
            route: None,
            cluster: self.upstream.map(|upstream| &upstream.configured.key),
        }
    }

    fn cause(&self, flag: ResponseFlag) -> Option<Cause> {
        match flag {
            ResponseFlag::UpstreamOverflow => Some(Cause::CircuitBreaker),
            ResponseFlag::UpstreamTimeout => Some(Cause::ResponseTimeout),
            // A tunnel to an instance can fail without a failed connect.
            ResponseFlag::UpstreamConnectFailure => {
                let upstream = self.upstream.filter(|it| it.cluster.service.is_none())?;
                upstream.last_cause(self.endpoint?)
            }
            _ => None,
        }
    }

    #[cold]
    fn keep(&self, class: OutcomeClass, flag: Option<ResponseFlag>, details: &dyn Display) {
        let protocol = match self.listener.config.protocol {
            Protocol::Http(_) | Protocol::Tcp(_) => "TCP",
            Protocol::TlsPassthrough(_) => "TLS",
            Protocol::Udp(_) => "UDP",
        };
        let endpoint = self.upstream.zip(self.endpoint);
        let instance =
            endpoint.and_then(|(upstream, index)| upstream.endpoints[index].instance.as_ref());
        self.worker.failures.add(class, Instant::now(), || Failure {
            duration_micros: self.duration.as_micros() as u64,
            flow: self.flow().key(),
            endpoint: endpoint.map(|(upstream, index)| upstream.endpoints[index].label.to_string()),
            instance: instance.map(|it| it.name().into_owned()),
            cause: flag.and_then(|flag| self.cause(flag)),
            client: self.client.ip().to_string(),
            protocol: protocol.to_owned(),
            authority: excerpt(self.server_name.unwrap_or_default()),
            flags: Vec::from_iter(flag.map(|flag| flag.code().to_owned())),
            details: excerpt(&details.to_string()),
            ..Failure::default()
        });
    }
}

fn details(flag: ResponseFlag) -> &'static str {
    match flag {
        ResponseFlag::NoRoute => "no route matches the connection",
        ResponseFlag::NoCluster => "the cluster does not exist",
        ResponseFlag::NoHealthyUpstream => "the cluster has no usable endpoint",
        ResponseFlag::UpstreamConnectFailure => "failed to connect to the upstream",
        ResponseFlag::UpstreamTimeout => "the upstream did not reply",
        ResponseFlag::UpstreamOverflow => "a connection limit of the cluster was reached",
        ResponseFlag::Overload => ReplyReason::Overload.details(),
        ResponseFlag::LoopDetected => ReplyReason::Loop.details(),
        ResponseFlag::FilterDenied => "a filter denied the connection",
        ResponseFlag::RateLimited => "the client is at its limit (see connections_per_client)",
        ResponseFlag::DrainTimeout => "the listener is draining",
        ResponseFlag::DownstreamTermination => "the client gave up during its ClientHello",
        ResponseFlag::RequestTimeout => "the ClientHello did not arrive in time (see head_timeout)",
        _ => "the connection does not start with a valid TLS ClientHello",
    }
}
