//! Adds a request to the node's reports: its flow's counters and the recent failures.

use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use http::{Method, Version};
use http_head::Token;
use mesh_report::cause::Cause;
use mesh_report::report::Failure;
use proxy_config::compiled::Action;
use tokio::time::Instant;

use super::connection::ConnectionInfo;
use super::record::RequestRecord;
use crate::context::ActiveListener;
use crate::protocol::message::RequestHead;
use crate::stats::failures::excerpt;
use crate::stats::flags::ResponseFlag;
use crate::stats::flows::{FlowCounters, FlowParts, TrackedRequest};
use crate::stats::outcome::{OutcomeClass, RequestEnd};
use crate::stats::signal::Signal;

/// Counts the request, and keeps its description if it failed or was repeated.
#[inline]
pub(crate) fn report(
    record: &RequestRecord<'_>,
    connection: &ConnectionInfo,
    head: &RequestHead,
    ended: Instant,
    duration: Duration,
) {
    let (worker, listener) = (&connection.worker, connection.listener.active());
    let flow = flow_parts(record, &listener);
    let (class, is_tunnel) = classify(record, head);
    let latency = (!is_tunnel).then_some(duration);
    let counters = record
        .flow
        .clone()
        .unwrap_or_else(|| worker.flows.get(flow));
    counters.count(class, latency);
    let signal = end_signal(record, class);
    if let Some(signal) = signal {
        counters.count_signal(signal);
    }
    if class != OutcomeClass::Success || signal == Some(Signal::CutShort) {
        worker.failures.add(class, ended, || Failure {
            duration_micros: duration.as_micros() as u64,
            flow: flow.key(),
            ..describe(record, connection, head)
        });
    } else if let Some(reason) = &record.repeat {
        worker.failures.add_repeat(ended, || Failure {
            duration_micros: duration.as_micros() as u64,
            flow: flow.key(),
            details: reason.to_string(),
            ..describe(record, connection, head)
        });
    }
}

/// Reports a request that has a cluster as waiting for its response, until the result is dropped.
#[inline]
pub(crate) fn track<'a>(
    record: &mut RequestRecord<'_>,
    connection: &'a ConnectionInfo,
) -> TrackedRequest<'a> {
    let flow = flow_counters(record, connection);
    record.flow = Some(flow.clone());
    let requests = &connection.worker.flows.in_flight;
    requests.track(flow, record.started)
}

/// Awaits the request filters or a file, and reports the request as waiting if that takes time.
pub(crate) async fn track_filters<F: Future>(
    record: &RequestRecord<'_>,
    connection: &ConnectionInfo,
    mut filtering: Pin<&mut F>,
) -> F::Output {
    let (requests, mut tracked) = (&connection.worker.flows.in_flight, None);
    poll_fn(|cx| {
        let output = filtering.as_mut().poll(cx);
        if output.is_pending() && tracked.is_none() {
            tracked = Some(requests.track(flow_counters(record, connection), record.started));
        }
        output
    })
    .await
}

/// Counts a tunnel as a success when it opens, because it may last for days.
pub(crate) fn report_tunnel(record: &mut RequestRecord<'_>, connection: &ConnectionInfo) {
    record.has_tunnel = true;
    flow_counters(record, connection).count_signal(Signal::Success);
}

/// The signal that the end of a request of this class counts as.
#[inline]
pub(crate) fn end_signal(record: &RequestRecord<'_>, class: OutcomeClass) -> Option<Signal> {
    use ResponseFlag::*;
    let is_service_call = || {
        let service = record.upstream.as_ref().map(|it| &it.cluster.service);
        service.is_some_and(Option::is_some)
    };
    Some(match record.flag {
        flag if record.has_tunnel => Signal::of_close(flag?)?,
        None if record.is_denied_remotely => Signal::RemoteDenial,
        Some(UpstreamConnectFailure) if is_service_call() => Signal::RemoteError,
        Some(DownstreamProtocolError) => Signal::ClientError,
        // A client may stop reading, and any harmless change may drain a response.
        None | Some(DownstreamTermination | DownstreamReset | DrainTimeout) => {
            Signal::of_response(class, record.status, false)
        }
        Some(_) => Signal::of_response(class, record.status, record.is_truncated),
    })
}

/// The outcome of a finished request, and whether it was a tunnel, which has no latency sample.
#[inline]
pub(crate) fn classify(record: &RequestRecord<'_>, head: &RequestHead) -> (OutcomeClass, bool) {
    // HTTP/2 accepts an upgrade with 200 (RFC 8441, 5).
    let is_extended_connect = || {
        head.version >= Version::HTTP_2
            && record.status == 200
            && head.headers.contains_key(Token::Upgrade)
    };
    let is_tunnel = record.status == 101 || head.method == Method::CONNECT || is_extended_connect();
    let class = OutcomeClass::of_request(RequestEnd {
        status: record.status,
        grpc_status: record.grpc_status,
        flag: record.flag,
        is_tunnel,
    });
    if record.status == 0 && is_left_at_hung_endpoint(record) {
        return (OutcomeClass::Error, is_tunnel);
    }
    (class, is_tunnel)
}

#[cold]
fn is_left_at_hung_endpoint(record: &RequestRecord<'_>) -> bool {
    use ResponseFlag::{DownstreamReset, DownstreamTermination};
    matches!(record.flag, Some(DownstreamTermination | DownstreamReset))
        && (record.endpoint.as_ref()).is_some_and(|endpoint| endpoint.is_hung())
}

#[inline]
fn flow_parts<'a>(record: &'a RequestRecord<'_>, listener: &'a ActiveListener) -> FlowParts<'a> {
    FlowParts {
        listener: &listener.label,
        route: record.route,
        cluster: record.upstream.as_ref().map(|it| &it.configured.key),
    }
}

#[inline(always)]
fn flow_counters(record: &RequestRecord<'_>, connection: &ConnectionInfo) -> Rc<FlowCounters> {
    let listener = connection.listener.active();
    connection.worker.flows.get(flow_parts(record, &listener))
}

#[cold]
fn describe(
    record: &RequestRecord<'_>,
    connection: &ConnectionInfo,
    head: &RequestHead,
) -> Failure {
    let host = head.headers.get(Token::Host);
    let host = host.and_then(|host| host.to_str().ok()).unwrap_or_default();
    // A head that could not be read has a default method.
    let method = (!head.target().is_empty()).then(|| excerpt(head.method.as_str()));
    let instance = record.endpoint.as_ref().and_then(|it| it.instance.as_ref());
    Failure {
        instance: instance.map(|it| it.name().into_owned()),
        cause: upstream_cause(record),
        endpoint: record.endpoint.as_ref().map(|it| it.label.to_string()),
        client: connection.client_ip(head).to_string(),
        caller: connection.caller.as_ref().map(ToString::to_string),
        protocol: head.version_name().to_owned(),
        request_id: record.request_id.clone(),
        method: method.unwrap_or_default(),
        authority: excerpt(host.rsplit('@').next().unwrap_or_default()),
        path: excerpt(bare_path(head.target())),
        status: record.status,
        grpc_status: record.grpc_status,
        flags: record.flags().map(|flag| flag.code().to_owned()).collect(),
        details: cause(record),
        filter_resource: Some(filter_resource(record).unwrap_or_default()),
        attempts: record.attempts,
        trace_id: record.span.map(|span| format!("{:032x}", span.trace_id)),
        ..Failure::default()
    }
}

/// The cause of the last attempt, if the request failed for the lack of a response.
fn upstream_cause(record: &RequestRecord<'_>) -> Option<Cause> {
    use ResponseFlag::*;
    match record.flag.filter(|_| record.upstream_status == 0)? {
        UpstreamOverflow => Some(Cause::CircuitBreaker),
        NoHealthyUpstream
        | UpstreamConnectFailure
        | UpstreamTimeout
        | UpstreamTermination
        | UpstreamReset
        | UpstreamProtocolError
        | StreamIdleTimeout => record.cause,
        _ => None,
    }
}

/// The resource whose filter replied to the request.
fn filter_resource(record: &RequestRecord<'_>) -> Option<String> {
    let log = record.filters.as_ref()?.borrow();
    Some(log.reply.as_ref()?.filter.resource.to_string())
}

/// Why a request failed. Empty only if the upstream itself sent the error.
fn cause(record: &RequestRecord<'_>) -> String {
    use ResponseFlag::{DownstreamReset, DownstreamTermination};
    let has_left = matches!(record.flag, Some(DownstreamTermination | DownstreamReset));
    if has_left && record.status == 0 {
        return match record.endpoint {
            Some(_) => "the client gave up before the upstream responded".to_owned(),
            None => "the client gave up before the request was forwarded".to_owned(),
        };
    }
    // A client that leaves during an error response is not the cause of that error.
    if !has_left && !record.details.is_empty() {
        return excerpt(&record.details);
    }
    match (record.route.map(|it| &it.action), record.upstream_status) {
        (Some(Action::Respond(_)), _) => "sent by the route's respond action".to_owned(),
        (Some(Action::Redirect(_)), _) => "sent by the route's redirect action".to_owned(),
        (Some(Action::Files(_)), 0) => "sent by the route's files action".to_owned(),
        (_, original @ 1..) if original != record.status => {
            format!("a filter replaced the upstream's status {original}")
        }
        _ => String::new(),
    }
}

/// The path of a request target, without the parts that may hold credentials: user information,
/// parameters such as `;jsessionid=`, the query and the fragment.
fn bare_path(target: &str) -> &str {
    let target = target.split(['?', '#']).next().unwrap_or_default();
    let path = match target.split_once("://") {
        _ if target.starts_with('/') => target,
        Some((_, rest)) => rest.find('/').map_or("", |start| &rest[start..]),
        None => "",
    };
    path.split(';').next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_a_request_has_the_signal_of_its_cause() {
        use ResponseFlag::*;
        for (status, grpc_status, flag, expected) in [
            (200, None, None, Some(Signal::Success)),
            (304, None, None, Some(Signal::Success)),
            (308, None, None, Some(Signal::Redirect)),
            (404, None, Some(NoRoute), Some(Signal::ClientError)),
            (503, None, Some(UpstreamConnectFailure), Some(Signal::Error)),
            (200, Some(14), None, Some(Signal::Error)),
            (200, Some(14), Some(RateLimited), Some(Signal::ClientError)),
            (0, None, Some(DownstreamReset), Some(Signal::Abandoned)),
            (
                0,
                None,
                Some(DownstreamProtocolError),
                Some(Signal::ClientError),
            ),
            (200, None, Some(DownstreamReset), Some(Signal::Success)),
            (200, None, Some(DrainTimeout), Some(Signal::Success)),
            (200, None, Some(UpstreamReset), Some(Signal::CutShort)),
            (200, None, Some(StreamDuration), Some(Signal::CutShort)),
            (101, None, None, None),
            (101, None, Some(UpstreamReset), None),
            (101, None, Some(StreamIdleTimeout), Some(Signal::Expired)),
        ] {
            let mut record = RequestRecord::new(Instant::now());
            (record.status, record.grpc_status, record.flag) = (status, grpc_status, flag);
            record.has_tunnel = status == 101;
            record.is_truncated = status == 200 && grpc_status.is_none() && flag.is_some();
            let (class, _) = classify(&record, &RequestHead::default());
            assert_eq!(end_signal(&record, class), expected, "{status} {flag:?}");
        }
    }

    #[test]
    fn only_an_error_that_the_upstream_sent_has_no_cause() {
        let mut record = RequestRecord::new(Instant::now());
        record.fail_with_disconnect();
        assert!(cause(&record).starts_with("the client gave up"));
        (record.status, record.upstream_status) = (500, 500);
        assert_eq!(cause(&record), "");
        record.upstream_status = 200;
        assert_eq!(
            cause(&record),
            "a filter replaced the upstream's status 200"
        );
    }

    #[test]
    fn a_kept_path_has_no_credentials() {
        for (target, path) in [
            ("/a/b?key=secret", "/a/b"),
            ("/a;jsessionid=secret", "/a"),
            ("/a#secret", "/a"),
            ("/to/http://b/c", "/to/http://b/c"),
            ("http://user:secret@host/a?secret", "/a"),
            ("http://user:secret@host", ""),
            ("user:secret@host:443", ""),
        ] {
            assert_eq!(bare_path(target), path);
        }
    }
}
