//! Parses the head of a request for keys. Whatever it would have to ignore is an error.

use std::time::Duration;

use bytes::Bytes;
use http::request::Parts;
use http::{HeaderMap, Method, header};
use key_document::Encoding;
use percent_encoding::percent_decode_str;
use store_mvcc::KeyRange;
use tonic::Status;

use super::error::{self, Refusal};
use super::tag::Tags;
use crate::limits::KEY_WAIT_MAX;

/// The rest of a path that starts with this is a key.
pub const KEYS_PATH: &str = "/v1/keys/";

/// With the value `true`, turns off the checks for likely mistakes.
const FORCE: &str = "skein-force";

/// Whether `path` addresses keys over plain HTTP.
pub fn is_key_path(path: &str) -> bool {
    path.starts_with(KEYS_PATH) || path == KEYS_PATH.trim_end_matches('/')
}

/// The query parameters of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyQuery {
    /// How long to wait while `If-None-Match` matches.
    pub wait: Duration,
    /// Whether a server without a quorum may return its last state.
    pub allows_stale: bool,
    /// How stored values appear in a document. Without it, the key policies decide.
    pub encoding: Option<Encoding>,
}

impl KeyQuery {
    /// Parses the query of a URL.
    ///
    /// # Errors
    /// A parameter is unknown, repeated or malformed.
    pub fn parse(query: Option<&str>) -> Result<Self, Status> {
        let (mut wait, mut allows_stale, mut encoding) = (None, None, None);
        for pair in query.unwrap_or_default().split_terminator('&') {
            let is_valid = match pair.split_once('=').unwrap_or_default() {
                ("wait", text) => duration(text).is_some_and(|it| wait.replace(it).is_none()),
                ("stale", "true") => allows_stale.replace(true).is_none(),
                ("stale", "false") => allows_stale.replace(false).is_none(),
                ("values", name) => name.parse().is_ok_and(|it| encoding.replace(it).is_none()),
                _ => false,
            };
            if !is_valid {
                return Err(Status::invalid_argument(format!(
                    "skein: the parameter `{pair:.64}` is unknown, repeated or malformed; the \
                     parameters are wait=30s (in ms, s or m), values=json and stale=true"
                )));
            }
        }
        Ok(Self {
            wait: wait.unwrap_or_default().min(KEY_WAIT_MAX),
            allows_stale: allows_stale.unwrap_or_default(),
            encoding,
        })
    }
}

fn duration(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at(text.find(|it: char| !it.is_ascii_digit())?);
    let (_, millis) = [("ms", 1), ("s", 1_000), ("m", 60_000)]
        .into_iter()
        .find(|(name, _)| *name == unit)?;
    let count: u64 = digits.parse().ok()?;
    Some(Duration::from_millis(count.saturating_mul(millis)))
}

#[derive(Debug)]
pub(super) struct KeyRequest {
    /// A copy, so that a waiting request does not keep its connection's buffer.
    pub(super) key: Bytes,
    pub(super) action: Action,
}

#[derive(Debug)]
pub(super) enum Action {
    Read {
        query: KeyQuery,
        /// The versions that the client has.
        known: Option<Tags>,
    },
    Write(WriteAction),
}

#[derive(Debug)]
pub(super) struct WriteAction {
    pub(super) deletes: bool,
    pub(super) condition: Option<Condition>,
}

#[derive(Debug)]
pub(super) enum Condition {
    Missing,
    Matches(Tags),
}

impl KeyRequest {
    pub(super) fn parse(head: &Parts) -> Result<Self, Status> {
        let key = decode_key(head.uri.path())?;
        if head.headers.get_all(FORCE).iter().any(|it| it != "true") {
            return Err(invalid(
                "`Skein-Force` is malformed; send `true`, or remove the header",
            ));
        }
        let action = match head.method {
            Method::GET | Method::HEAD if head.headers.contains_key(header::IF_MATCH) => {
                return Err(invalid("a read takes no `If-Match`; use `If-None-Match`"));
            }
            Method::GET | Method::HEAD => Action::Read {
                query: KeyQuery::parse(head.uri.query())?,
                known: Tags::parse(&head.headers, &header::IF_NONE_MATCH)?,
            },
            _ if is_prefix(&key) => return Err(error::refuse(Refusal::WriteToPrefix)),
            Method::PUT | Method::DELETE if head.uri.query().is_some() => {
                return Err(invalid(
                    "a write takes no parameters, and stores its body as it is; remove the query",
                ));
            }
            // RFC 9110, 14.5.
            Method::PUT if head.headers.contains_key(header::CONTENT_RANGE) => {
                return Err(invalid(
                    "a write replaces the whole value; send all of it, without `Content-Range`",
                ));
            }
            Method::PUT if is_encoded(&head.headers) => {
                return Err(error::refuse(Refusal::ContentEncoding));
            }
            Method::PUT | Method::DELETE => Action::Write(WriteAction {
                deletes: head.method == Method::DELETE,
                condition: condition(&head.headers)?,
            }),
            _ => return Err(error::refuse(Refusal::Method)),
        };
        Ok(Self { key, action })
    }
}

pub(super) fn is_forced(headers: &HeaderMap) -> bool {
    headers.contains_key(FORCE)
}

fn is_encoded(headers: &HeaderMap) -> bool {
    let mut codings = headers.get_all(header::CONTENT_ENCODING).iter();
    codings.any(|it| !it.is_empty() && !it.as_bytes().eq_ignore_ascii_case(b"identity"))
}

pub(super) fn is_prefix(key: &[u8]) -> bool {
    key.last().is_none_or(|last| *last == b'/')
}

pub(super) fn range_of(key: Bytes) -> KeyRange {
    match is_prefix(&key) {
        true => KeyRange::prefix(key),
        false => KeyRange::key(key),
    }
}

fn decode_key(path: &str) -> Result<Bytes, Status> {
    let encoded = path.strip_prefix(KEYS_PATH);
    let encoded = encoded.ok_or_else(|| invalid("the path has no key; use /v1/keys/KEY"))?;
    let is_escape = |rest: &str| {
        let digits = rest.as_bytes().get(..2);
        digits.is_some_and(|it| it.iter().all(u8::is_ascii_hexdigit))
    };
    if !encoded.split('%').skip(1).all(is_escape) {
        return Err(invalid(
            "the path has a malformed escape; write a `%` in a key as %25",
        ));
    }
    Ok(percent_decode_str(encoded).collect::<Vec<u8>>().into())
}

fn condition(headers: &HeaderMap) -> Result<Option<Condition>, Status> {
    let expected = Tags::parse(headers, &header::IF_MATCH)?;
    match (expected, Tags::parse(headers, &header::IF_NONE_MATCH)?) {
        (None, None) => Ok(None),
        (None, Some(Tags::Any)) => Ok(Some(Condition::Missing)),
        (Some(tags), None) if tags != Tags::Listed(Vec::new()) => {
            Ok(Some(Condition::Matches(tags)))
        }
        _ => Err(invalid(
            "the write's condition is not supported; send either `If-Match` with an ETag, or \
             `If-None-Match: *`",
        )),
    }
}

fn invalid(message: &str) -> Status {
    Status::invalid_argument(format!("skein: {message}"))
}
