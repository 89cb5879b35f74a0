//! Adds a finished request to the node's reports: its flow's counters and the recent failures.

use http::{Method, Version, header};
use mesh_report::report::Failure;
use tokio::time::Instant;

use super::connection::ConnectionInfo;
use super::forwarded::client_address;
use super::record::RequestRecord;
use crate::context::Routing;
use crate::protocol::message::RequestHead;
use crate::stats::failures::excerpt;
use crate::stats::flows::FlowParts;
use crate::stats::outcome::{OutcomeClass, RequestEnd};

/// Counts the request, and keeps its description if it failed.
#[inline]
pub(crate) fn report(
    record: &RequestRecord<'_>,
    connection: &ConnectionInfo,
    routing: &Routing,
    head: &RequestHead,
    ended: Instant,
) {
    let (worker, listener) = (&connection.worker, connection.listener.active());
    let flow = FlowParts {
        listener: &listener.label,
        route: record.route,
        cluster: record.upstream.as_ref().map(|it| &it.configured.key),
    };
    let (class, is_tunnel) = classify(record, head);
    let duration = ended - record.started;
    let latency = (!is_tunnel).then_some(duration);
    worker.flows.count(flow, class, latency);
    if class != OutcomeClass::Success {
        worker.failures.add(class, ended, || Failure {
            duration_micros: duration.as_micros() as u64,
            flow: flow.key(),
            ..describe(record, connection, routing, head)
        });
    }
}

/// The outcome of a finished request, and whether it was a tunnel, which has no latency sample.
#[inline]
pub(crate) fn classify(record: &RequestRecord<'_>, head: &RequestHead) -> (OutcomeClass, bool) {
    // HTTP/2 accepts an upgrade with 200 (RFC 8441, 5).
    let is_extended_connect = || {
        head.version == Version::HTTP_2
            && record.status == 200
            && head.headers.contains_key(header::UPGRADE)
    };
    let is_tunnel = record.status == 101 || head.method == Method::CONNECT || is_extended_connect();
    let class = OutcomeClass::of_request(RequestEnd {
        status: record.status,
        grpc_status: record.grpc_status,
        flag: record.flag,
        is_tunnel,
    });
    (class, is_tunnel)
}

#[cold]
fn describe(
    record: &RequestRecord<'_>,
    connection: &ConnectionInfo,
    routing: &Routing,
    head: &RequestHead,
) -> Failure {
    let trusted_hops = connection.listener.trusted_hops(&routing.config.defaults);
    let peer = connection.addresses.client.ip();
    let host = head.headers.get(header::HOST);
    let host = host.and_then(|host| host.to_str().ok()).unwrap_or_default();
    // A head that could not be read has a default method.
    let method = (!head.target().is_empty()).then(|| excerpt(head.method.as_str()));
    Failure {
        endpoint: record.endpoint.as_ref().map(|it| it.label.to_string()),
        client: client_address(&head.headers, peer, trusted_hops).to_string(),
        caller: connection.caller.as_ref().map(ToString::to_string),
        protocol: head.version_name().to_owned(),
        request_id: record.request_id.clone(),
        method: method.unwrap_or_default(),
        authority: excerpt(host.rsplit('@').next().unwrap_or_default()),
        path: excerpt(bare_path(head.target())),
        status: record.status,
        grpc_status: record.grpc_status,
        flags: record.flags().map(|flag| flag.code().to_owned()).collect(),
        details: excerpt(&record.details),
        attempts: record.attempts,
        trace_id: record.span.map(|span| format!("{:032x}", span.trace_id)),
        ..Failure::default()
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
