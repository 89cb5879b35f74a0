//! Host functions that select a context, and that resume or end its request.

use bytes::Bytes;
use http::StatusCode;
use http::header::CONTENT_TYPE;
use proxy_filters::{Flag, Reply};

use super::maps::read_pairs;
use crate::abi::{Direction, ROOT_CONTEXT, Status};
use crate::guest::{Guest, HostResult};
use crate::state::Phase;
use crate::state::fields::Fields;

/// How much of a reply's details reaches the access log.
const DETAILS_BYTES_MAX: usize = 256;
/// The highest status that gRPC defines. SDKs pass -1 for none.
const GRPC_STATUS_MAX: u32 = 16;

pub(super) fn set_effective_context(guest: &mut Guest<'_>, [context]: [u32; 1]) -> HostResult {
    let state = guest.state();
    if context != ROOT_CONTEXT && !state.streams.contains_key(&context) {
        return Err(Status::BadArgument.into());
    }
    state.effective_context = context;
    if let Some(stream) = state.stream().filter(|stream| !stream.is_selected) {
        stream.is_selected = true;
        state.selected.push(context);
    }
    Ok(())
}

/// As in Envoy, only the root context can defer its end.
pub(super) fn done(guest: &mut Guest<'_>, []: [u32; 0]) -> HostResult {
    let state = guest.state();
    if !matches!(state.phase, Phase::Finishing(_)) {
        return Err(Status::NotFound.into());
    }
    state.phase = Phase::Done;
    Ok(())
}

pub(super) fn continue_stream(guest: &mut Guest<'_>, [stream_type]: [u32; 1]) -> HostResult {
    let direction = direction(stream_type)?;
    if let Some(stream) = guest.state().stream() {
        stream.message(direction).resume();
    }
    Ok(())
}

pub(super) fn close_stream(guest: &mut Guest<'_>, [stream_type]: [u32; 1]) -> HostResult {
    direction(stream_type)?;
    if let Some(stream) = guest.state().stream() {
        let (status, message) = (
            StatusCode::SERVICE_UNAVAILABLE,
            "a plugin closed the stream",
        );
        stream.send_reply(Reply::reject(status, Flag::Denied, "closed", message));
    }
    Ok(())
}

pub(super) fn send_local_response(guest: &mut Guest<'_>, arguments: [u32; 8]) -> HostResult {
    let [
        status,
        details,
        details_size,
        body,
        body_size,
        headers,
        headers_size,
        grpc,
    ] = arguments;
    let (memory, state) = guest.split();
    let (details, body) = (
        memory.read(details, details_size)?,
        memory.read(body, body_size)?,
    );
    if body.len() > state.plugin.body_bytes_max() {
        return Err(Status::BadArgument.into());
    }
    let mut fields = Fields::default();
    fields.replace_all(&read_pairs(memory, headers, headers_size)?)?;

    let status = u16::try_from(status)
        .ok()
        .filter(|it| (200..600).contains(it));
    let status = status.and_then(|status| StatusCode::from_u16(status).ok());
    let mut reply = Reply::new(status.unwrap_or(StatusCode::INTERNAL_SERVER_ERROR));
    reply.headers = fields.to_list();
    if !body.is_empty() && !reply.headers.contains_key(CONTENT_TYPE) {
        reply.headers.append(CONTENT_TYPE, "text/plain");
    }
    reply.body = Bytes::copy_from_slice(body);
    reply.grpc_status = (grpc <= GRPC_STATUS_MAX).then_some(grpc as u16);
    reply.rule = match &details[..details.len().min(DETAILS_BYTES_MAX)] {
        [] => "local_response".into(),
        details => (String::from_utf8_lossy(details).replace(char::is_control, " ")).into(),
    };
    if let Some(stream) = state.stream() {
        stream.send_reply(reply);
    }
    Ok(())
}

fn direction(stream_type: u32) -> Result<Direction, Status> {
    match stream_type {
        0 => Ok(Direction::Request),
        1 => Ok(Direction::Response),
        // The two halves of a TCP connection.
        2 | 3 => Err(Status::Unimplemented),
        _ => Err(Status::BadArgument),
    }
}
