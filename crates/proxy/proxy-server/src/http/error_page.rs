//! Error pages, which replace the body of a local reply or of an upstream's response.
//!
//! This happens before the response filters, so they see the page like any other body.

mod page;
pub(super) mod upstream;

use std::time::SystemTime;

use http::{Method, StatusCode, header};
use proxy_config::compiled::{Action, ErrorPage, Variable};
use proxy_filters::is_grpc_web_call;

use self::page::Page;
use super::filter::header_edits::{Variables, append, write_certificate_field};
use super::reply::LocalReply;
use super::request::context::{IncomingRequest, RequestContext};
use super::request::forwarded::X_REQUEST_ID;
use super::request::record::RequestRecord;
use super::request::target::Target;
use super::request::trusted_headers::joined_values;
use crate::net::clock::timestamp;
use crate::net::properties::HOSTNAME;
use crate::protocol::grpc;
use crate::protocol::message::RequestHead;

/// The entry that applies to a routed request's response.
#[inline]
pub(super) fn find<'a>(context: &RequestContext<'a>, status: StatusCode) -> Option<&'a ErrorPage> {
    if status.as_u16() < 400 {
        return None;
    }
    let [host, route] = &context.route.error_pages;
    let mut levels = [route, host, &context.listener.error_pages].into_iter();
    let entry = levels.find_map(|level| level.find(status.as_u16()))?;
    takes_page(context.received).then_some(entry)
}

fn takes_page(head: &RequestHead) -> bool {
    head.method != Method::CONNECT
        && !grpc::is_call(head)
        && !is_grpc_web_call(&head.method, &head.headers)
}

/// Replaces the body of the reply to a routed request, unless its route specifies that body.
pub(super) async fn replace_routed(
    entry: &ErrorPage,
    context: &RequestContext<'_>,
    reply: &mut LocalReply,
) {
    if reply.details == LocalReply::MAINTENANCE {
        return;
    }
    if let Action::Respond(respond) = &context.route.action
        && !respond.body.is_empty()
        && respond.body[..] == reply.body[..]
    {
        return;
    }
    let variables = Variables::for_response(context, reply.status.as_u16(), "");
    let write = |variable: &Variable, out: &mut Vec<u8>| variables.write(variable, out);
    let page = Page::new(
        entry,
        context.worker(),
        context.received,
        message(reply),
        &write,
    )
    .await;
    replace(page, reply);
}

/// Gives the reply to a request without a route any page of its virtual host or its listener, and then
/// the listener's header edits. `target` is `None` if it is invalid.
pub(super) async fn complete_unrouted(
    request: &IncomingRequest<'_, '_>,
    target: Option<&Target<'_>>,
    record: &RequestRecord<'_>,
    reply: &mut LocalReply,
) {
    let (head, connection, listener) = (request.head, request.connection, request.listener);
    let status = reply.status.as_u16();
    let authority = target.map(|it| it.host);
    let host = connection
        .dialled_host()
        .or(authority)
        .and_then(|it| listener.router.virtual_host(it));
    let of_host = host.and_then(|it| it.route_at(0)?.error_pages[0].find(status));
    let entry = of_host.or_else(|| listener.error_pages.find(status));
    let write = |variable: &Variable, out: &mut Vec<u8>| match variable {
        Variable::ClientAddress => append(out, Some(connection.client_ip(head))),
        Variable::PeerAddress => out.extend_from_slice(connection.peer_ip.as_bytes()),
        Variable::Protocol => append(out, Some(head.version_name())),
        Variable::StartTime => out.extend_from_slice(timestamp(SystemTime::now()).as_bytes()),
        Variable::VirtualHost => append(out, host.map(|it| it.name())),
        Variable::Cluster | Variable::Endpoint => {}
        Variable::Status => append(out, Some(status)),
        Variable::Host => append(out, authority),
        Variable::Path => append(
            out,
            target.map(|it| format!("{}{}", it.path.full(), it.query)),
        ),
        Variable::Method => append(out, Some(&head.method)),
        Variable::Tls(property) => append(out, connection.tls_property(*property)),
        Variable::LocalPort => append(out, Some(connection.addresses.local.port())),
        Variable::Hostname => append(out, Some(&*HOSTNAME)),
        Variable::TraceId => append(out, record.span.map(|it| format!("{:032x}", it.trace_id))),
        Variable::ClientCertificate(field) => {
            if let Some(certificate) = &connection.certificate
                && request.client_cert.is_verified()
            {
                write_certificate_field(&certificate.identity, *field, out);
            }
        }
        Variable::RequestHeader(name) if name == X_REQUEST_ID => {
            append(out, Some(&record.request_id))
        }
        Variable::RequestHeader(name) if name == header::HOST => append(out, authority),
        Variable::RequestHeader(name) => append(out, joined_values(&head.headers, name.as_str())),
    };
    if let Some(entry) = entry.filter(|_| takes_page(head)) {
        let page = Page::new(entry, &connection.worker, head, message(reply), &write).await;
        replace(page, reply);
    }
    // Not by status: the reply is an error, although that to a gRPC call has 200.
    for edit in &listener.headers.response {
        edit.apply(&mut reply.headers, &write);
    }
}

fn message(reply: &LocalReply) -> &[u8] {
    match reply.body.trim_ascii() {
        [] => reply
            .status
            .canonical_reason()
            .unwrap_or_default()
            .as_bytes(),
        body => body,
    }
}

fn replace(page: Option<Page>, reply: &mut LocalReply) {
    if let Some(page) = page {
        reply.body = page.into_body(&mut reply.headers);
    }
}
