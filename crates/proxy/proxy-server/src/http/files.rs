//! The `files` action of a route.
//!
//! It finds the file, checks that no other path protects it ([`aliases`]), chooses the status and
//! the range ([`conditional`]), and passes the [`body`] through the filters ([`response`]).

mod body;
mod conditional;
mod response;

use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;

use http::{HeaderValue, StatusCode, header};
use http_head::{HeaderList, Token};
use percent_encoding::{CONTROLS, utf8_percent_encode};
use proxy_config::compiled::{Candidate, Files, Maintenance, Via};
use proxy_config::filter::compress::Encoding;
use proxy_filters::{choose_encoding, list_items};
use smallvec::SmallVec;

use super::filter::chain::FilterChain;
use super::forward::outcome::Outcome;
use super::reply::{LocalReply, ReplyReason};
use super::request::client::{Client, unless_disconnected};
use super::request::context::RequestContext;
use super::request::deadlines::{Timeout, within};
use super::request::record::RequestRecord;
use super::request::report::track_filters;
use super::request::target::Target;
use crate::files::aliases::{self, RoutedRequest};
use crate::files::error::FileError;
use crate::files::name::{FileName, Probe};
use crate::files::node::{FileRequest, Representation};
use crate::files::roots::needs_slash;
use crate::protocol::fields::FieldSink as _;
use crate::protocol::io::{RequestBody, ResponseWriter};
use crate::stats::flags::ResponseFlag;

/// Responds to a request, or returns `None` if the route's upstream is to respond.
pub(super) async fn serve<W: ResponseWriter>(
    files: &Arc<Files>,
    context: &RequestContext<'_>,
    filters: &FilterChain<'_>,
    client: &mut Client<'_, W>,
    body: &mut impl RequestBody,
    record: &mut RequestRecord<'_>,
) -> Option<Outcome> {
    let (route, original) = (context.route, context.target);
    let Ok(mut target) = original.rewrite(&route.rewrite, &context.head.headers) else {
        return Some(ReplyReason::InvalidRewrite.into());
    };
    if let Some(data) = &context.filter_data {
        data.edit_target(original, &mut target);
    }
    let found = {
        let finding = pin!(find(files, context, target.path.full()));
        let timed = pin!(within(client.timer, || context.deadlines.tunnel(), finding));
        let tracked = track_filters(record, context.connection, timed);
        match unless_disconnected(client.writer, body, tracked).await {
            None => return Some(Outcome::Disconnected),
            Some(Err(Timeout::Drain)) => return Some(ReplyReason::Drained.into()),
            Some(Err(_)) => Err(FileError::Timeout),
            Some(Ok(found)) => found,
        }
    };
    let redirects = |via| needs_slash(via, &original.path.normalized, &route.rewrite.path);
    let file = match found {
        Err(FileError::Directory) if redirects(Via::Directory) => {
            return Some(Outcome::Reply(add_slash(original)));
        }
        Ok(file) => file,
        Err(error) if error.falls_back() && route.action.split().is_some() => return None,
        Err(error) => return Some(Outcome::Reply(error_reply(error))),
    };
    let candidate = &files.candidates[file.candidate];
    if redirects(candidate.via) {
        return Some(Outcome::Reply(add_slash(original)));
    }
    if is_protected(context, files, candidate) {
        return Some(Outcome::Reply(error_reply(FileError::Protected)));
    }
    let mut sending = pin!(response::send(
        files, &file, context, filters, client, record
    ));
    // Config changes wake the request, because they may start or cancel its drain.
    let mut in_flight = context.worker().in_flight.enter();
    poll_fn(|cx| {
        if in_flight.was_woken() {
            context.recheck_route();
        }
        let outcome = sending.as_mut().poll(cx);
        if outcome.is_pending() {
            in_flight.register(cx.waker());
        }
        outcome.map(Some)
    })
    .await
}

fn is_protected(context: &RequestContext<'_>, files: &Files, candidate: &Candidate) -> bool {
    let request = RoutedRequest {
        router: &context.listener.router,
        listener_filters: &context.listener.filters,
        route: context.route,
        view: (context.trusted_headers).view(&context.received.method, context.target),
    };
    aliases::is_protected(&request, files, candidate)
}

/// The reply in place of the route's, while its maintenance page exists.
pub(super) async fn maintenance_reply(
    page: &Maintenance,
    context: &RequestContext<'_>,
) -> Option<Box<LocalReply>> {
    let files = &context.worker().files;
    let (content, content_type) = files.read_maintenance_page(&page.file).await?;
    let status = page.status(context.received.method.as_str(), Some(content.len() as u64));
    let mut reply = LocalReply::new(StatusCode::from_u16(status).ok()?);
    // For a gRPC call, the body would become a header.
    if !context.is_grpc {
        reply.body = content;
    }
    reply.details = LocalReply::MAINTENANCE.into();
    reply.headers.insert(Token::ContentType, content_type);
    reply.set_framing();
    Some(reply)
}

/// Overrides the route's header edits, which would let clients keep a maintenance page as a script.
pub(super) fn keep_maintenance_uncached(reply: &mut LocalReply) {
    if reply.details == LocalReply::MAINTENANCE {
        let value = HeaderValue::from_static("no-store");
        reply.headers.insert(Token::CacheControl, value);
    }
}

async fn find(
    files: &Arc<Files>,
    context: &RequestContext<'_>,
    path: &str,
) -> Result<Rc<Representation>, FileError> {
    let forwards = context.route.action.split().is_some();
    if let Some(probe) = Probe::new(files, forwards, &context.received.method, path) {
        let request = FileRequest {
            name: probe.name.clone(),
            encodings: SmallVec::new(),
        };
        probe.check(&context.worker().files.open(files, request).await)?;
    }
    let request = FileRequest {
        name: FileName::of_request(&context.received.method, path)?,
        encodings: accepted(&context.head.headers, &files.precompressed),
    };
    context.worker().files.open(files, request).await
}

/// The encodings among `offered` that the client accepts, best first.
fn accepted(headers: &HeaderList, offered: &[Encoding]) -> SmallVec<Encoding, 3> {
    let mut rest = SmallVec::<Encoding, 3>::from(offered);
    let next = || {
        let best = choose_encoding(list_items(headers, &header::ACCEPT_ENCODING), &rest)?;
        rest.retain(|it| *it != best);
        Some(best)
    };
    std::iter::from_fn(next).take(offered.len()).collect()
}

/// The location has no host, so it holds behind any other proxy. A normalized path never starts
/// with `//`, which would name one.
fn add_slash(target: &Target<'_>) -> Box<LocalReply> {
    let query = utf8_percent_encode(target.query, CONTROLS);
    LocalReply::redirect(301, &format!("{}/{query}", target.path.normalized))
}

fn error_reply(error: FileError) -> Box<LocalReply> {
    let mut reply = LocalReply::new(error.status());
    // A missing file is a busy path, and `concat` allocates once where `format!` would grow.
    let details = error.to_string();
    reply.body = [details.as_str(), "\n"].concat().into();
    reply
        .headers
        .add("content-type", b"text/plain; charset=utf-8");
    let status = [
        "skein; error=proxy_internal_response; details=\"",
        &details,
        "\"",
    ]
    .concat();
    reply.headers.add("proxy-status", status.as_bytes());
    reply.details = details.into();
    match error {
        FileError::Method | FileError::ReadOnly => reply.headers.add("allow", b"GET, HEAD"),
        FileError::Protected => reply.flag = Some(ResponseFlag::FilterDenied),
        FileError::Overload => reply.flag = Some(ResponseFlag::Overload),
        FileError::Timeout => reply.flag = Some(ResponseFlag::UpstreamTimeout),
        _ => {}
    }
    reply.set_framing();
    reply
}
