//! The filter for the request and response header edits in the config.
//!
//! Edits apply from the listener to the virtual host, the route and the cluster, so the most
//! specific level wins. Their variables describe the request as the configured filters left it, so
//! they never bring back a forged header or a credential that those removed.

use std::fmt::Display;
use std::io::Write as _;
use std::time::SystemTime;

use http::{HeaderName, HeaderValue, header};
use http_head::{HeaderList, Token, Value};
use proxy_config::access_log::CertificateField;
use proxy_config::compiled::{Cluster, HeaderChange, HeaderChanges, Variable};
use proxy_filters::{Request as _, Response};
use tls::PeerIdentity;

use super::stage::{Decision, Stage};
use crate::http::request::context::RequestContext;
use crate::http::request::forwarded::{X_FORWARDED_FOR, X_REQUEST_ID};
use crate::http::request::head::{CowHead, remove_connection_fields};
use crate::net::clock::timestamp;
use crate::net::properties::{HOSTNAME, certificate_field};
use crate::protocol::lookalikes::remove_lookalikes;

/// Applies the header edits of all levels.
pub(super) struct HeaderEdits;

impl HeaderEdits {
    /// `None` unless the listener or the route has edits, or a mirror's cluster may have some.
    pub(super) fn for_request(context: &RequestContext<'_>) -> Option<Self> {
        let route = context.route;
        let applies = has_edits(&context.listener.headers)
            || route.headers.iter().any(|level| has_edits(level))
            // A cluster's edits must not be added between that rewrite and the upstream.
            || route.rewrite.response.is_some()
            || !route.mirror.is_empty();
        applies.then_some(Self)
    }

    /// `None` unless the chosen cluster has edits.
    pub(super) fn for_cluster(cluster: &Cluster) -> Option<Self> {
        has_edits(&cluster.headers).then_some(Self)
    }
}

fn has_edits(level: &HeaderChanges) -> bool {
    !level.request.is_empty() || !level.response.is_empty() || !level.response_on_success.is_empty()
}

impl Stage for HeaderEdits {
    fn on_upstream_request(
        &self,
        context: &RequestContext<'_>,
        cluster: &Cluster,
        head: &mut CowHead<'_>,
    ) {
        let cluster = Some(cluster);
        let edits = || context.header_edits(cluster).flat_map(|it| &it.request);
        if edits().next().is_none() {
            return;
        }
        let names_client = edits().any(|edit| edit.name().as_str() == X_FORWARDED_FOR);
        if names_client {
            head.omit_peer(&context.connection.peer_ip);
        }
        let headers = head.headers_mut();
        // Before the edits, so that this cannot remove a header that they set.
        remove_lookalikes(headers, |name| edits().any(|edit| overrides(edit, name)));
        let variables = Variables {
            context,
            cluster,
            response: None,
        };
        for edit in edits() {
            edit.apply(headers, &|variable, out| variables.write(variable, out));
        }
        if names_client {
            join_forwarded_for(headers);
        }
    }

    fn on_response<'a>(
        &'a self,
        context: &'a RequestContext<'_>,
        response: &'a mut Response<'_>,
    ) -> Decision<'a> {
        let cluster = context.upstream.as_ref().map(|upstream| &*upstream.cluster);
        let status = response.status.as_u16();
        let edits = || {
            context
                .header_edits(cluster)
                .flat_map(move |it| it.of_response(status))
        };
        if edits().next().is_none() {
            return Decision::Continue;
        }
        let endpoint = response.endpoint.unwrap_or_default();
        let variables = Variables::for_response(context, status, endpoint);
        remove_connection_fields(response.headers);
        for edit in edits() {
            edit.apply(response.headers, &|variable, out| {
                variables.write(variable, out);
            });
        }
        Decision::Continue
    }
}

/// Many servers read only the first field, which is the one that the client wrote.
fn join_forwarded_for(headers: &mut HeaderList) {
    let lists = headers.get_all(Token::XForwardedFor).map(Value::as_bytes);
    let list = Vec::from_iter(lists.filter(|it| !it.is_empty())).join(&b", "[..]);
    if let Ok(list) = HeaderValue::from_bytes(&list) {
        headers.insert(Token::XForwardedFor, list);
    }
}

/// Whether `edit` discards whatever the client sent in the header `name`.
fn overrides(edit: &HeaderChange, name: &str) -> bool {
    matches!(edit, HeaderChange::Remove(_) | HeaderChange::Set(..)) && edit.name() == name
}

/// The values of the variables in header templates and error pages.
pub(crate) struct Variables<'a> {
    context: &'a RequestContext<'a>,
    cluster: Option<&'a Cluster>,
    response: Option<ResponseVariables<'a>>,
}

struct ResponseVariables<'a> {
    status: u16,
    endpoint: &'a str,
}

impl<'a> Variables<'a> {
    pub(crate) fn for_response(
        context: &'a RequestContext<'a>,
        status: u16,
        endpoint: &'a str,
    ) -> Self {
        Self {
            context,
            cluster: context.upstream.as_ref().map(|upstream| &*upstream.cluster),
            response: Some(ResponseVariables { status, endpoint }),
        }
    }

    /// Appends the value of `variable`, or nothing if it has none.
    pub(crate) fn write(&self, variable: &Variable, out: &mut Vec<u8>) {
        let (context, response) = (self.context, self.response.as_ref());
        let (peer_ip, target) = (&context.connection.peer_ip, context.target);
        match variable {
            Variable::ClientAddress => append(out, Some(context.client_ip())),
            Variable::PeerAddress => out.extend_from_slice(peer_ip.as_bytes()),
            Variable::Protocol => out.extend_from_slice(context.received.version_name().as_bytes()),
            Variable::StartTime => {
                let now = SystemTime::now();
                let started = now.checked_sub(context.started.elapsed()).unwrap_or(now);
                out.extend_from_slice(timestamp(started).as_bytes());
            }
            Variable::VirtualHost => append(out, Some(&context.route.virtual_host)),
            Variable::Cluster => append(out, self.cluster.map(|cluster| &cluster.name)),
            Variable::Endpoint => append(out, response.map(|response| response.endpoint)),
            Variable::Status => append(out, response.map(|response| response.status)),
            Variable::Host => out.extend_from_slice(target.host.as_bytes()),
            Variable::Path if context.filter_data.is_some() => {
                out.extend_from_slice(context.forwarded_path().as_bytes());
                out.extend_from_slice(context.query().as_bytes());
            }
            Variable::Path => {
                out.extend_from_slice(target.path.full().as_bytes());
                out.extend_from_slice(target.query.as_bytes());
            }
            Variable::Method => out.extend_from_slice(context.received.method.as_str().as_bytes()),
            Variable::Tls(property) => append(out, context.connection.tls_property(*property)),
            Variable::LocalPort => append(out, Some(context.connection.addresses.local.port())),
            Variable::Hostname => append(out, Some(&*HOSTNAME)),
            Variable::TraceId => append(
                out,
                context.trace.map(|it| format!("{:032x}", it.span.trace_id)),
            ),
            Variable::ClientCertificate(field) => {
                if let Some(identity) = context.peer_identity() {
                    write_certificate_field(identity, *field, out);
                }
            }
            Variable::RequestHeader(name) => self.write_request_header(name, out),
        }
    }

    fn write_request_header(&self, name: &HeaderName, out: &mut Vec<u8>) {
        if name == X_REQUEST_ID {
            out.extend_from_slice(self.context.request_id.as_bytes());
        } else if name == header::HOST {
            out.extend_from_slice(self.context.target.host.as_bytes());
        } else {
            let values = self.context.head.headers.get_all(name);
            for (index, value) in values.enumerate() {
                out.extend_from_slice(if index > 0 { b", " } else { b"" });
                out.extend_from_slice(value.as_bytes());
            }
        }
    }
}

/// Alternative names are escaped as in `X-Forwarded-Client-Cert`.
pub(crate) fn write_certificate_field(
    identity: &PeerIdentity,
    field: CertificateField,
    out: &mut Vec<u8>,
) {
    append(
        out,
        certificate_field(identity, field, PeerIdentity::escape_san),
    );
}

pub(crate) fn append(out: &mut Vec<u8>, value: Option<impl Display>) {
    if let Some(value) = value {
        write!(out, "{value}").expect("writing to a Vec cannot fail");
    }
}
