//! What is known about a finished request, connection or session, independent of any log format.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, SystemTime};

use http::HeaderName;
use http_head::HeaderList;
use proxy_config::access_log::LogSelection;
use proxy_config::compiled::{Caller, ResourceName, Route};
use proxy_filters::FilterLog;
use smallvec::SmallVec;
use tls::{Negotiated, PeerIdentity};
use tokio::time::Instant;

/// The data of one log line.
#[derive(Debug)]
pub(crate) struct Entry<'a> {
    pub(crate) listener: &'a str,
    pub(crate) protocol: &'static str,
    pub(crate) peer: SocketAddr,
    pub(crate) local: Option<SocketAddr>,
    pub(crate) start_time: SystemTime,
    pub(crate) duration: Duration,
    /// The codes of the response flags.
    pub(crate) flags: SmallVec<&'static str, 3>,
    pub(crate) bytes: Transferred,
    /// UDP only.
    pub(crate) datagrams: Option<Transferred>,
    pub(crate) cluster: Option<&'a ResourceName>,
    /// The endpoint that responded or was tried last.
    pub(crate) upstream: Option<&'a str>,
    /// The SNI of a passthrough connection.
    pub(crate) passthrough_name: Option<&'a str>,
    /// Set if the listener terminated TLS.
    pub(crate) tls: Option<&'a Negotiated>,
    pub(crate) certificate: Option<&'a PeerIdentity>,
    /// The verified caller of a service.
    pub(crate) caller: Option<&'a Caller>,
    pub(crate) filters: Option<&'a FilterLog>,
    pub(crate) http: Option<HttpEntry<'a>>,
}

/// Amounts from and to the client.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Transferred {
    pub(crate) received: u64,
    pub(crate) sent: u64,
}

/// The data that only an HTTP request has.
#[derive(Debug)]
pub(crate) struct HttpEntry<'a> {
    pub(crate) started: Instant,
    pub(crate) method: &'a str,
    /// The path and query as received, but without credentials.
    pub(crate) target: &'a str,
    /// As received.
    pub(crate) headers: &'a HeaderList,
    /// The client's address, after skipping trusted proxies.
    pub(crate) client: IpAddr,
    /// Whether `x-forwarded-proto` was set by the proxy or a trusted one.
    pub(crate) trusts_proto: bool,
    /// Whether `x-forwarded-for` ends with the peer.
    pub(crate) lists_peer: bool,
    /// 0 if no response was started.
    pub(crate) status: u16,
    pub(crate) grpc_status: Option<u16>,
    pub(crate) details: &'a str,
    pub(crate) response: Option<&'a ResponseInfo>,
    pub(crate) route: Option<&'a Route>,
    /// The `access_log` of the route or virtual host.
    pub(crate) selection: Option<&'a LogSelection>,
    pub(crate) attempts: u32,
    pub(crate) request_id: &'a str,
    pub(crate) trace_id: Option<u128>,
    pub(crate) span_id: Option<u64>,
}

/// What the logs show of a response head.
#[derive(Debug)]
pub(crate) struct ResponseInfo {
    pub(super) headers: HeaderList,
    /// When it was ready to be sent.
    pub(super) at: Instant,
    /// It is a local reply.
    pub(super) is_local: bool,
}

impl<'a> Entry<'a> {
    /// An entry for something that has just ended after `duration`.
    pub(crate) fn new(
        listener: &'a str,
        protocol: &'static str,
        peer: SocketAddr,
        duration: Duration,
    ) -> Self {
        let now = SystemTime::now();
        Self {
            listener,
            protocol,
            peer,
            local: None,
            start_time: now.checked_sub(duration).unwrap_or(now),
            duration,
            flags: SmallVec::new(),
            bytes: Transferred::default(),
            datagrams: None,
            cluster: None,
            upstream: None,
            passthrough_name: None,
            tls: None,
            certificate: None,
            caller: None,
            filters: None,
            http: None,
        }
    }
}

impl ResponseInfo {
    /// Keeps the headers with these `names`.
    pub(super) fn new(all: &HeaderList, names: &[HeaderName], is_local: bool) -> Box<Self> {
        let mut headers = HeaderList::new();
        for name in names {
            for value in all.get_all(name) {
                headers.append(name, value);
            }
        }
        Box::new(Self {
            headers,
            at: Instant::now(),
            is_local,
        })
    }
}
