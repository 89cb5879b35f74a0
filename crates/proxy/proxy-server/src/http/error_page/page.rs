//! Chooses the form of an error page, and produces its body and headers.

use bytes::Bytes;
use http::{HeaderValue, header};
use http_head::{HeaderList, Token};
use proxy_config::compiled::{ErrorPage, Variable};
use proxy_filters::{list_items, parse_weight};

use crate::context::Worker;
use crate::http::request::head::remove_connection_fields;
use crate::protocol::message::RequestHead;

/// The headers that describe the replaced body. In an error, `Content-Range` does not.
const BODY_HEADERS: [&str; 14] = [
    "accept-ranges",
    "content-digest",
    "content-disposition",
    "content-encoding",
    "content-language",
    "content-location",
    "content-md5",
    "content-security-policy",
    "content-security-policy-report-only",
    "digest",
    "etag",
    "last-modified",
    "repr-digest",
    "trailer",
];

/// The page for one request.
pub(super) struct Page {
    body: Bytes,
    content_type: HeaderValue,
    is_negotiated: bool,
    depends_on_request: bool,
}

impl Page {
    /// `None` if the response is to keep its body.
    pub(super) async fn new(
        entry: &ErrorPage,
        worker: &Worker,
        request: &RequestHead,
        message: &[u8],
        write_variable: &dyn Fn(&Variable, &mut Vec<u8>),
    ) -> Option<Self> {
        let is_negotiated = entry.json.is_some() && (entry.html.is_some() || entry.file.is_some());
        let template =
            match entry.json.is_none() || (is_negotiated && prefers_html(&request.headers)) {
                true => entry.html.as_ref(),
                false => entry.json.as_ref(),
            };
        let (body, content_type) = match template {
            Some(template) => (
                Bytes::from(template.render(message, write_variable)),
                HeaderValue::from_static(template.content_type()),
            ),
            None => worker.files.read_error_page(entry.file.as_ref()?).await?,
        };
        let depends_on_request = template.is_some_and(|it| it.depends_on_request());
        Some(Self {
            body,
            content_type,
            is_negotiated,
            depends_on_request,
        })
    }

    /// Makes `headers` describe the page.
    pub(super) fn into_body(self, headers: &mut HeaderList) -> Bytes {
        remove_connection_fields(headers);
        for name in BODY_HEADERS {
            headers.remove(name);
        }
        headers.insert(Token::ContentType, self.content_type);
        headers.insert(Token::ContentLength, HeaderValue::from(self.body.len()));
        if self.is_negotiated {
            headers.append(Token::Vary, HeaderValue::from_static("accept"));
        }
        if self.depends_on_request {
            headers.insert(Token::CacheControl, HeaderValue::from_static("no-store"));
        }
        self.body
    }
}

/// Browsers name HTML, so a client without a preference is taken for a program.
fn prefers_html(headers: &HeaderList) -> bool {
    let html = rank(headers, ["*/*", "text/*", "text/html"]);
    html.0 > 0 && html > rank(headers, ["*/*", "application/*", "application/json"])
}

/// The weight and the position of the last of `ranges` that `Accept` lists (RFC 9110, 12.5.1).
fn rank(headers: &HeaderList, ranges: [&str; 3]) -> (u16, usize) {
    let listed = list_items(headers, &header::ACCEPT).filter_map(|item| {
        let mut parts = item.split(|byte| *byte == b';');
        let name = parts.next()?.trim_ascii();
        let position = ranges
            .iter()
            .position(|it| name.eq_ignore_ascii_case(it.as_bytes()))?;
        Some((parts.find_map(parse_weight).unwrap_or(1000), position))
    });
    listed
        .max_by_key(|(_, position)| *position)
        .unwrap_or_default()
}
