//! Host functions for HTTP calls.

use std::time::Duration;

use bytes::Bytes;
use http::uri::PathAndQuery;
use http::{HeaderValue, Method, header};

use super::maps::read_request_headers;
use crate::abi::Status;
use crate::guest::{Guest, HostResult};
use crate::state::calls::Call;
use crate::state::fields::Fields;

/// The longest timeout, which also applies if the plugin sets none.
const TIMEOUT_MAX: Duration = Duration::from_secs(300);
/// The fuel for building a call.
const CALL_COST: usize = 2000;
/// What Envoy reports as the status of a call without a response.
const BROKEN_CONNECTION: u32 = 11;

pub(super) fn http_call(guest: &mut Guest<'_>, arguments: [u32; 10]) -> HostResult {
    let [
        cluster,
        cluster_size,
        headers,
        headers_size,
        body,
        body_size,
        ..,
    ] = arguments;
    let [.., timeout_millis, token_out] = arguments;
    let (memory, state) = guest.split();
    memory.charge(CALL_COST);
    let cluster = str::from_utf8(memory.read(cluster, cluster_size)?).ok();
    let cluster = cluster.and_then(|name| state.plugin.settings.callable_cluster(name));
    let cluster = cluster.ok_or(Status::BadArgument)?;
    let headers = read_request_headers(memory, headers, headers_size)?;
    let body = memory.read(body, body_size)?;
    if body.len() > state.plugin.body_bytes_max() {
        return Err(Status::BadArgument.into());
    }
    let request = request(&headers, body).ok_or(Status::BadArgument)?;
    let timeout = match timeout_millis {
        0 => TIMEOUT_MAX,
        millis => Duration::from_millis(millis.into()).min(TIMEOUT_MAX),
    };
    // No call may start whose token the plugin cannot receive.
    memory.read(token_out, 4)?;

    let bytes = headers.bytes() + body.len();
    let ticket = state.calls.admit(state.effective_context, bytes)?;
    if let Some(stream) = state.stream() {
        stream.calls += 1;
        stream.has_new_call = true;
    }
    state.calls.unsent.push(Call {
        ticket,
        cluster,
        request,
        timeout,
    });
    state.mailbox.wake.notify_one();
    guest.write_u32(token_out, ticket.token)
}

pub(super) fn get_status(guest: &mut Guest<'_>, arguments: [u32; 3]) -> HostResult {
    let [code_out, message_out, size_out] = arguments;
    let code = guest.return_bytes(message_out, size_out, |_, state, _| {
        let response = state.call_response.as_ref();
        Ok(response.map_or(BROKEN_CONNECTION, |it| it.status.as_u16().into()))
    })?;
    guest.write_u32(code_out, code)
}

/// `None` if a pseudo-header is missing or invalid.
fn request(headers: &Fields, body: &[u8]) -> Option<http::Request<Bytes>> {
    let mut request = http::Request::new(Bytes::copy_from_slice(body));
    *request.method_mut() = Method::from_bytes(headers.get(b":method")?).ok()?;
    *request.uri_mut() = PathAndQuery::try_from(headers.get(b":path")?).ok()?.into();
    *request.headers_mut() = headers.to_list().to_http()?;
    let host = HeaderValue::from_bytes(headers.get(b":authority")?).ok()?;
    request.headers_mut().insert(header::HOST, host);
    // The proxy frames the body.
    request.headers_mut().remove(header::CONTENT_LENGTH);
    request.headers_mut().remove(header::TRANSFER_ENCODING);
    Some(request)
}
