//! The fuzz target for the head of a request for keys.

use http::{HeaderName, HeaderValue, Request};
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};

use super::browser::check_browser;
use super::error::key_error;
use super::request::{Action, KEYS_PATH, KeyRequest, is_prefix};
use crate::auth::basic;
use crate::limits::KEY_WAIT_MAX;

/// The input is `METHOD KEY?QUERY` and header lines. Every error is the client's, no write names a
/// prefix or loses its condition, and a key survives a round trip through its path.
pub(crate) fn requests(bytes: &[u8]) {
    let Some(mut head) = head_of(bytes) else {
        return;
    };
    drop(check_browser(&head.headers, &head.uri));
    drop(basic::credentials(&head.headers));
    let KeyRequest { key, action } = match KeyRequest::parse(&head) {
        Ok(request) => request,
        Err(status) => return assert!(key_error(&status).status().is_client_error()),
    };
    match action {
        Action::Read { query, .. } => assert!(head.method.is_safe() && query.wait <= KEY_WAIT_MAX),
        Action::Write(write) => {
            let names = ["if-match", "if-none-match"];
            let is_conditional = names.iter().any(|it| head.headers.contains_key(*it));
            assert_eq!(write.condition.is_some(), is_conditional);
            assert!(!is_prefix(&key));
        }
    }
    let path = format!("{KEYS_PATH}{}", percent_encode(&key, NON_ALPHANUMERIC));
    if let Ok(uri) = path.parse() {
        head.uri = uri;
        assert!(KeyRequest::parse(&head).is_ok_and(|it| it.key == key));
    }
}

fn head_of(bytes: &[u8]) -> Option<http::request::Parts> {
    let mut lines = bytes.split(|byte| *byte == b'\n');
    let (method, key) = str::from_utf8(lines.next()?).ok()?.split_once(' ')?;
    let mut request = Request::builder()
        .method(method)
        .uri(format!("{KEYS_PATH}{key}"));
    for line in lines.filter(|line| !line.is_empty()) {
        let (name, value) = line.split_at(line.iter().position(|byte| *byte == b':')?);
        let value = HeaderValue::from_bytes(value[1..].trim_ascii()).ok()?;
        request = request.header(HeaderName::from_bytes(name).ok()?, value);
    }
    Some(request.body(()).ok()?.into_parts().0)
}
