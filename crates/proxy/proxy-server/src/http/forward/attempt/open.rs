//! Gets the connection or stream for one attempt: chooses the HTTP version, and whether the
//! connection is private to the client.

use proxy_config::compiled::UpstreamHttp;

use crate::cluster::{
    ConnectDeadline, ConnectError, ConnectionScope, Negotiated, Reuse, StreamSlot, acquire_stream,
    connect,
};
use crate::http::forward::request::UpstreamRequest;
use crate::http::forward::retry_state::RetryState;
use crate::http::forward::suspended::Opened;
use crate::net::timer::Timer;
use crate::protocol::message::Upgrade;

/// A pooled connection or stream, for a request that puts no conditions on it. Most find one, and so
/// need not wait in [`open`].
#[inline(always)]
pub(super) fn take_pooled(
    request: &UpstreamRequest<'_>,
    endpoint: usize,
    retries: &RetryState<'_>,
    is_oversized: bool,
) -> Option<Opened> {
    let (upstream, connection) = (request.upstream, request.context.connection);
    let has_conditions = is_oversized
        || retries.is_suspect
        || retries.needs_new_connection
        || request.upgrade.is_some()
        || request.authenticates_connection
        || connection.session.has_pins()
        || upstream.cluster.service.is_some()
        || upstream
            .cluster
            .tls
            .as_ref()
            .is_some_and(|tls| tls.auto_sni);
    let reuse = Reuse::Allowed(ConnectionScope {
        addresses: Some(&connection.addresses),
        ..ConnectionScope::default()
    });
    match request.http() {
        _ if has_conditions => None,
        UpstreamHttp::H1 => reuse.take_idle(upstream, endpoint).map(Opened::Http1),
        _ => upstream.pooled_stream(endpoint, reuse).map(Opened::Http2),
    }
}

/// An oversized request shares no HTTP/2 connection.
pub(super) async fn open(
    request: &UpstreamRequest<'_>,
    timer: &mut Timer,
    endpoint: usize,
    retries: &RetryState<'_>,
    is_oversized: bool,
) -> Result<Opened, ConnectError> {
    let (context, upstream) = (request.context, request.upstream);
    let deadline = ConnectDeadline(&|| context.deadlines.before_attempt().map(|it| it.at));
    let (session, chosen) = (&context.connection.session, &upstream.endpoints[endpoint]);
    // Without an SNI from the request, the endpoint's own name is used.
    let sni = upstream.auto_sni(request.target.host);
    let sni = sni.filter(|_| request.endpoint_host(chosen).is_none());
    if request.authenticates_connection {
        session.pin(chosen);
    }
    let owner = session.owner_at(chosen);
    let caller = context.connection.caller.as_ref();
    let identity = upstream.identity_for(caller, &context.worker().service_certificates);
    let scope = |http1_only| ConnectionScope {
        addresses: Some(&context.connection.addresses),
        host: sni.as_deref(),
        owner: owner.as_ref(),
        http1_only,
        is_exclusive: is_oversized || (retries.is_suspect && identity.is_none()),
        identity,
    };
    let upgrade = request.upgrade.as_ref().map(|handshake| handshake.upgrade);
    if upgrade == Some(Upgrade::Connect) && identity.is_none() {
        let reuse = Reuse::Never(scope(false));
        let connection = connect(upstream, endpoint, reuse, timer, deadline).await;
        return connection.map(Opened::Tcp);
    }
    // A Service's connections are monitored, and the idle ones belong to other callers too.
    let reuse = |http1_only| match retries.needs_new_connection && identity.is_none() {
        true => Reuse::Never(scope(http1_only)),
        false => Reuse::Allowed(scope(http1_only)),
    };
    let is_auto = request.http() == UpstreamHttp::Auto;
    // Servers refuse connection-based authentication over HTTP/2 (RFC 9113, 7: HTTP_1_1_REQUIRED).
    let needs_http1 = is_auto && owner.is_some() && !request.is_grpc;
    if request.http() != UpstreamHttp::H1 && !needs_http1 {
        let slot = match upstream.pooled_stream(endpoint, reuse(false)) {
            Some(slot) => slot,
            None => {
                let acquiring = acquire_stream(upstream, endpoint, reuse(false), timer, deadline);
                match Box::pin(acquiring).await? {
                    Negotiated::Http1(connection) => return Ok(Opened::Http1(connection)),
                    Negotiated::Http2(slot) => slot,
                }
            }
        };
        let may_fall_back = is_auto && upgrade.is_some();
        if !may_fall_back || Box::pin(can_upgrade(request, &slot, timer, deadline)).await? {
            return Ok(Opened::Http2(slot));
        }
    }
    let connection = connect(upstream, endpoint, reuse(is_auto), timer, deadline).await;
    connection.map(Opened::Http1)
}

/// Whether the request's upgrade can be made on an HTTP/2 stream (RFC 8441).
async fn can_upgrade(
    request: &UpstreamRequest<'_>,
    slot: &StreamSlot,
    timer: &mut Timer,
    deadline: ConnectDeadline<'_>,
) -> Result<bool, ConnectError> {
    if !request.fits_extended_connect() {
        return Ok(false);
    }
    let is_supported = timer.until(deadline.0, slot.supports_extended_connect());
    is_supported
        .await
        .map_err(|_| ConnectError::DeadlineExceeded)
}
