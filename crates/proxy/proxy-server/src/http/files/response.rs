//! Builds the response for a file, runs the response filters, and sends it.

use std::ops::Range;
use std::pin::pin;

use http::{HeaderValue, Method, StatusCode, Version, header};
use http_head::{HeaderList, Token};
use proxy_config::compiled::Files;
use proxy_config::filter::FilterKind;
use proxy_filters::Response;

use super::body::FileBody;
use super::conditional;
use crate::files::node::Representation;
use crate::http::filter::body::{BodyFilters, FilteredBody};
use crate::http::filter::chain::FilterChain;
use crate::http::filter::header_edits::Variables;
use crate::http::filter::hold::EarlyBody;
use crate::http::forward::outcome::Outcome;
use crate::http::forward::{RelayError, describe_body_timeout, relay};
use crate::http::request::client::Client;
use crate::http::request::context::RequestContext;
use crate::http::request::deadlines::within;
use crate::http::request::record::RequestRecord;
use crate::http::request::report::track;
use crate::protocol::fields::FieldSink as _;
use crate::protocol::hop_by_hop::ConnectionOption;
use crate::protocol::io::ResponseWriter;
use crate::protocol::message::Framing;
use crate::protocol::response::ResponseOptions;
use crate::stats::flags::ResponseFlag;
use crate::stats::flows::Phase;

pub(super) async fn send<W: ResponseWriter>(
    files: &Files,
    file: &Representation,
    context: &RequestContext<'_>,
    filters: &FilterChain<'_>,
    client: &mut Client<'_, W>,
    record: &mut RequestRecord<'_>,
) -> Outcome {
    let tracked = track(record, context.connection);
    context.tracked.set(Some(tracked.key));
    let (method, head) = (&context.received.method, &mut *client.response);
    let (status, range) = conditional::evaluate(method, &context.head.headers, file);
    head.headers.clear();
    describe(&mut head.headers, file, status, &range);
    if !files.precompressed.is_empty() {
        head.headers
            .insert(Token::Vary, HeaderValue::from_static("Accept-Encoding"));
    }
    if needs_login(context) {
        head.headers.add("cache-control", b"private");
    }
    let has_body = method == Method::GET && !range.is_empty();
    let (framing, range) = match has_body {
        true => (Framing::Length(range.end - range.start), range),
        false => (Framing::Empty, 0..0),
    };
    let mut body = FileBody::new(&file.content, range);
    let mut response = Response {
        status,
        headers: &mut head.headers,
        endpoint: None,
        has_body,
    };
    let early = has_body.then_some::<&mut dyn EarlyBody>(&mut body);
    let deadline = || context.deadlines.response_body();
    let body_filters = match filters
        .on_response(context, &mut response, early, client.timer, deadline)
        .await
    {
        Ok(body_filters) => body_filters,
        Err(reply) => return Outcome::Reply(reply),
    };
    for edit in &files.candidates[file.candidate].headers {
        let variables = Variables::for_response(context, response.status.as_u16(), "");
        edit.apply(response.headers, &|variable, out| {
            variables.write(variable, out)
        });
    }
    head.status = response.status;
    head.reason = None;
    head.raw = None;
    context.set_phase(Phase::Streaming);
    record.status = head.status.as_u16();
    record.note_response(context.worker(), &head.headers);
    let _sampled = context.sample(record.status, None);
    write(&mut body, framing, body_filters, context, client, record).await;
    Outcome::Relayed
}

/// Shared caches ignore the cookie of a login, so they would give the file to anyone.
fn needs_login(context: &RequestContext<'_>) -> bool {
    let mut filters = context.route.filters.chain(&context.listener.filters);
    filters.any(|it| matches!(it.kind, FilterKind::Oidc(_) | FilterKind::ExtAuthz(_)))
}

fn describe(
    headers: &mut HeaderList,
    file: &Representation,
    status: StatusCode,
    range: &Range<u64>,
) {
    for (name, value) in [
        (header::ETAG, &file.etag),
        (header::LAST_MODIFIED, &file.last_modified),
    ] {
        if let Some(value) = value {
            headers.insert(name, value.clone());
        }
    }
    if status.is_success() {
        headers.insert(Token::ContentType, file.content_type.clone());
        headers.insert(Token::AcceptRanges, HeaderValue::from_static("bytes"));
        if let Some(encoding) = file.encoding {
            headers.insert(
                Token::ContentEncoding,
                HeaderValue::from_static(encoding.as_str()),
            );
        }
    }
    if status != StatusCode::NOT_MODIFIED {
        headers.add_framing(Framing::Length(range.end - range.start));
    }
    let content_range = match status {
        StatusCode::PARTIAL_CONTENT => {
            format!("bytes {}-{}/{}", range.start, range.end - 1, file.size)
        }
        StatusCode::RANGE_NOT_SATISFIABLE => format!("bytes */{}", file.size),
        _ => return,
    };
    headers.add("content-range", content_range.as_bytes());
}

/// Sends the head in `client`, and the body.
async fn write<W: ResponseWriter>(
    body: &mut FileBody<'_>,
    framing: Framing,
    filters: BodyFilters,
    context: &RequestContext<'_>,
    client: &mut Client<'_, W>,
    record: &mut RequestRecord<'_>,
) {
    let framing = match (filters.output_framing(framing), context.received.version) {
        (Framing::Chunked, Version::HTTP_10) => Framing::UntilClose,
        (framing, _) => framing,
    };
    record.connection = context.connection_after(framing);
    let mut sink = {
        let options = ResponseOptions {
            framing,
            connection: record.connection,
            clock: &mut context.worker().clock(),
        };
        client
            .writer
            .start_response(context.received, client.response, options)
    };
    let (progress, mut rejection) = (&context.upload.progress, None);
    let sent = {
        let sending = pin!(async {
            if filters.is_empty() {
                let sent = body.send_directly(&mut sink, progress).await;
                sent.map_err(|_| RelayError::Client)?;
            }
            let mut filtered = FilteredBody::new(&mut *body, filters);
            let relayed = relay(&mut filtered, &mut sink, progress).await;
            rejection = filtered.take_reply();
            relayed
        });
        // Like a tunnel, a download is not subject to the route's timeout.
        within(client.timer, || context.deadlines.tunnel(), sending).await
    };
    match (sent, rejection, body.error) {
        (Ok(Ok(_)), ..) => return,
        (Err(cause), ..) => {
            let (flag, details) = describe_body_timeout(cause);
            record.fail(flag, details);
        }
        (_, Some(reply), _) => record.fail_with_reply(&reply),
        (.., Some(error)) => {
            record.flag = Some(ResponseFlag::UpstreamTermination);
            record.details = error.to_string().into();
        }
        _ => record.fail_with_disconnect(),
    }
    record.is_truncated = true;
    record.connection = ConnectionOption::Close;
}
