//! Gets the connection or stream for one attempt.
//!
//! Owns the choice of HTTP version and whether the connection is private. Never sends the request.

use http::Method;
use proxy_config::compiled::UpstreamHttp;

use crate::cluster::{
    ConnectDeadline, ConnectError, Connection, ConnectionScope, Negotiated, Reuse, StreamSlot,
    Upstream, acquire_stream, connect,
};
use crate::http::forward::upgrade::Upgrade;
use crate::http::request::deadlines::Job;
use crate::http::route::own_host;
use crate::net::timer::Timer;
use crate::protocol::grpc;
use crate::protocol::http1::Framing;

/// Where a try can send its request.
#[derive(Debug)]
pub(super) enum Opened {
    Http1(Connection),
    Http2(StreamSlot),
    /// No HTTP is spoken there.
    Bytes(Connection),
}

/// `is_wary`: no idle connection will do.
pub(super) async fn open(
    job: &Job<'_>,
    timer: &mut Timer,
    (upstream, endpoint): (&Upstream, usize),
    is_wary: bool,
) -> Result<Opened, ConnectError> {
    let limit = ConnectDeadline(&|| job.wait_limit());
    // By its own name an endpoint is called where nothing else is said.
    let host = upstream.auto_sni(job.additions.target.host);
    let host = host.filter(|_| own_host(job, &upstream.endpoints[endpoint]).is_none());
    if job.authenticates_connection {
        job.session.pin(&upstream.endpoints[endpoint]);
    }
    let owner = job.session.owner_at(&upstream.endpoints[endpoint]);
    let whose = ConnectionScope {
        addresses: Some(&job.between),
        host: host.as_deref(),
        owner: owner.as_ref(),
        http1_only: false,
    };
    if job.additions.switches_to(Upgrade::Connect) {
        return connect(upstream, endpoint, Reuse::Never(whose), timer, limit)
            .await
            .map(Opened::Bytes);
    }
    let wanted = |http1_only| match is_wary {
        true => Reuse::Never(ConnectionScope {
            http1_only,
            ..whose
        }),
        false => Reuse::Allowed(ConnectionScope {
            http1_only,
            ..whose
        }),
    };
    let is_auto = upstream.cluster.http == UpstreamHttp::Auto;
    // Servers refuse connection-based authentication over HTTP/2 (RFC 9113, 7: HTTP_1_1_REQUIRED).
    let needs_http1 = is_auto && owner.is_some() && !grpc::is_call(job.head);
    if upstream.cluster.http != UpstreamHttp::H1 && !needs_http1 {
        let place = match Box::pin(acquire_stream(
            upstream,
            (endpoint, wanted(false)),
            timer,
            limit,
        ))
        .await?
        {
            Negotiated::Http1(connection) => return Ok(Opened::Http1(connection)),
            Negotiated::Http2(place) => place,
        };
        let is_upgrade = job.additions.switching.is_some();
        if !(is_auto && is_upgrade) || Box::pin(can_upgrade(job, &place, timer)).await? {
            return Ok(Opened::Http2(place));
        }
    }
    let connection = connect(upstream, endpoint, wanted(is_auto), timer, limit).await;
    connection.map(Opened::Http1)
}

/// Whether this upgrade can be made on an HTTP/2 stream (RFC 8441).
async fn can_upgrade(
    job: &Job<'_>,
    place: &StreamSlot,
    timer: &mut Timer,
) -> Result<bool, ConnectError> {
    if job.additions.framing != Framing::Empty || job.head.method != Method::GET {
        return Ok(false);
    }
    let supported = timer
        .until(|| job.wait_limit(), place.supports_extended_connect())
        .await;
    supported.map_err(|_| ConnectError::DeadlineExceeded)
}
