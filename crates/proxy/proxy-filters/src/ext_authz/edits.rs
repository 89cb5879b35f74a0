//! The changes that an authorization service makes to a request and its response.

use http::{HeaderName, HeaderValue, header};
use http_head::HeaderList;
use proxy_config::filter::ext_authz::is_connection_header;

use super::query::QueryEdits;
use crate::api::request::{InvalidEdit, Request, RequestEdit};

/// The changes to a request, in the order in which they apply.
#[derive(Debug, Default)]
pub(super) struct RequestEdits {
    pub(super) method: Option<String>,
    pub(super) host: Option<String>,
    /// The path and query.
    pub(super) target: Option<String>,
    pub(super) query: QueryEdits,
    pub(super) headers: Vec<HeaderEdit>,
    pub(super) removed_headers: Vec<HeaderName>,
}

/// One header from a service.
#[derive(Debug)]
pub(super) struct HeaderEdit {
    pub(super) name: HeaderName,
    pub(super) value: HeaderValue,
    pub(super) action: Action,
}

/// How a header from a service combines with existing values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Set,
    Append,
    AddIfAbsent,
    OverwriteIfPresent,
}

impl HeaderEdit {
    /// Does nothing if the header describes the connection or the framing.
    pub(super) fn apply(self, headers: &mut HeaderList) {
        if is_connection_header(self.name.as_str()) {
            return;
        }
        match (self.action, headers.contains_key(&self.name)) {
            (Action::AddIfAbsent, true) | (Action::OverwriteIfPresent, false) => {}
            (Action::Append, _) => {
                headers.append(self.name, self.value);
            }
            _ => {
                headers.insert(self.name, self.value);
            }
        }
    }
}

/// Whether a request is still complete without this header.
pub(super) fn is_removable(name: &HeaderName) -> bool {
    name != header::HOST && !is_connection_header(name.as_str()) && !is_set_by_proxy(name)
}

/// Whether every request has this header, so that a service can only replace it.
pub(super) fn is_set_by_proxy(name: &HeaderName) -> bool {
    matches!(name.as_str(), "x-forwarded-for" | "x-forwarded-proto")
}

pub(super) fn edit_request(
    request: &mut dyn Request,
    edits: RequestEdits,
) -> Result<(), InvalidEdit> {
    if let Some(method) = &edits.method {
        request.edit(RequestEdit::Method(method))?;
    }
    if let Some(host) = &edits.host {
        request.edit(RequestEdit::Host(host))?;
    }
    if let Some(target) = &edits.target {
        request.edit(RequestEdit::PathAndQuery(target))?;
    }
    if !edits.query.is_empty() {
        let target = request.forwarded_path().to_owned() + &edits.query.apply(request.query());
        request.edit(RequestEdit::PathAndQuery(&target))?;
    }
    for edit in edits.headers {
        if edit.action == Action::Set && is_removable(&edit.name) {
            // This also removes the client's imitations of it.
            request.remove_header(&edit.name);
        }
        edit.apply(request.headers_mut());
    }
    for name in edits.removed_headers.iter().filter(|it| is_removable(it)) {
        request.remove_header(name);
    }
    Ok(())
}
