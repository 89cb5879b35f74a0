//! Interprets the `CheckResponse`.

use http::{HeaderName, HeaderValue, StatusCode};
use http_head::HeaderList;

use super::messages::{
    CheckResponse, DeniedHttpResponse, HeaderAppendAction, HeaderValueOption, HttpResponse,
    OkHttpResponse,
};
use crate::api::reply::Reply;
use crate::ext_authz::edits::{Action, HeaderEdit};
use crate::ext_authz::outcome::{Approval, Failure, Outcome, denial};

/// Maximum number of headers and query parameters in one response.
const EDITS_MAX: usize = 256;

pub(super) fn outcome(
    response: CheckResponse,
    status_on_error: StatusCode,
) -> Result<Outcome, Failure> {
    let is_ok = response.status.is_none_or(|status| status.code == 0);
    let denied = match response.http_response {
        Some(HttpResponse::Failed(error)) => {
            return Err(Failure {
                reply: Some(reply(error, status_on_error)),
                ..Failure::unavailable("the service reported an error")
            });
        }
        // Even beside the status OK, which is what a service that forgets the status sends.
        Some(HttpResponse::Denied(denied)) => denied,
        Some(HttpResponse::Allowed(ok)) if is_ok => return approval(ok).map(Outcome::Allowed),
        None if is_ok => return Ok(Outcome::Allowed(Approval::default())),
        _ => DeniedHttpResponse::default(),
    };
    Ok(Outcome::Denied(reply(denied, StatusCode::FORBIDDEN)))
}

/// An invalid status or header is dropped, because the request is rejected in any case.
fn reply(response: DeniedHttpResponse, default_status: StatusCode) -> Box<Reply> {
    let code = response.status.map(|status| status.code);
    let code = code.filter(|code| (200..600).contains(code));
    let status = code.and_then(|code| StatusCode::from_u16(code as u16).ok());
    let mut headers = HeaderList::new();
    for option in response.headers.iter().take(EDITS_MAX) {
        if let Ok(edit) = header_edit(option, Action::Append) {
            headers.append(edit.name, edit.value);
        }
    }
    let status = status.unwrap_or(default_status);
    denial(status, &headers, response.body.into())
}

fn approval(response: OkHttpResponse) -> Result<Approval, Failure> {
    let edits = response.headers.len()
        + response.headers_to_remove.len()
        + response.response_headers_to_add.len()
        + response.query_parameters_to_set.len()
        + response.query_parameters_to_remove.len();
    if edits > EDITS_MAX {
        let cause = format!("the response has more than {EDITS_MAX} edits");
        return Err(Failure::invalid(cause));
    }
    let mut approval = Approval::default();
    let request = &mut approval.request;
    for option in &response.headers {
        let (name, value) = name_and_value(option);
        let field = match name {
            ":method" => &mut request.method,
            ":path" => &mut request.target,
            _ if name == ":authority" || name.eq_ignore_ascii_case("host") => &mut request.host,
            _ => {
                request.headers.push(header_edit(option, Action::Set)?);
                continue;
            }
        };
        *field = Some(String::from_utf8_lossy(value).into_owned());
    }
    // An invalid name is that of no header, and a pseudo-header cannot be removed.
    let removed = response.headers_to_remove.iter();
    request.removed_headers = removed.filter_map(|name| name.parse().ok()).collect();
    let set = response.query_parameters_to_set.into_iter();
    request.query.set = set.map(|it| (it.key, it.value)).collect();
    request.query.remove = response.query_parameters_to_remove;
    for option in &response.response_headers_to_add {
        approval.response.push(header_edit(option, Action::Append)?);
    }
    Ok(approval)
}

fn name_and_value(option: &HeaderValueOption) -> (&str, &[u8]) {
    match &option.header {
        Some(header) if header.value.is_empty() => (&header.key, &header.raw_value),
        Some(header) => (&header.key, header.value.as_bytes()),
        None => ("", b""),
    }
}

/// `default` applies if the option specifies no action. Protobuf cannot distinguish that from
/// `APPEND_IF_EXISTS_OR_ADD`, and Envoy then overwrites in a request but appends in a response.
fn header_edit(option: &HeaderValueOption, default: Action) -> Result<HeaderEdit, Failure> {
    let invalid = || Failure::invalid("the service set an invalid header");
    let append_action = HeaderAppendAction::try_from(option.append_action);
    let action = match (option.append, append_action) {
        (Some(true), _) => Action::Append,
        (Some(false), _) | (_, Ok(HeaderAppendAction::OverwriteIfExistsOrAdd)) => Action::Set,
        (_, Ok(HeaderAppendAction::AppendIfExistsOrAdd)) => default,
        (_, Ok(HeaderAppendAction::AddIfAbsent)) => Action::AddIfAbsent,
        (_, Ok(HeaderAppendAction::OverwriteIfExists)) => Action::OverwriteIfPresent,
        (_, Err(_)) => return Err(invalid()),
    };
    let (name, value) = name_and_value(option);
    Ok(HeaderEdit {
        name: name.parse::<HeaderName>().map_err(|_| invalid())?,
        value: HeaderValue::from_bytes(value.trim_ascii()).map_err(|_| invalid())?,
        action,
    })
}
