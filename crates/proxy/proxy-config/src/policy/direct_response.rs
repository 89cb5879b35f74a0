//! Direct responses: the `respond` field of a route.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::policy::headers::reject_reserved_header;
use crate::validation::Validator;
use crate::value::http::{HeaderName, HeaderText};
use crate::value::is_default;

const BODY_BYTES_MAX: usize = 16 * 1024;

/// A direct response, sent without contacting an upstream. A gRPC call gets the gRPC status that
/// corresponds to `status`, with the first KiB of `body` as its message, unless `headers` contains
/// `grpc-status`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RespondSpec {
    /// The status, 200 to 599.
    pub status: u16,
    /// The body, at most 16 KiB. Sent as plain text unless `headers` contains `content-type`.
    ///
    /// Default: empty.
    #[serde(default, skip_serializing_if = "is_default")]
    pub body: String,
    /// Additional response headers.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub headers: BTreeMap<HeaderName, HeaderText>,
}

impl RespondSpec {
    pub(crate) fn validate(&self, at: Validator<'_>) {
        let Self {
            status,
            body,
            headers,
        } = self;
        at.field("status").response_status(Some(*status));
        at.field("body").reject_if(
            matches!(status, 204 | 205 | 304) && !body.is_empty(),
            format_args!("a {status} response cannot have a body; remove it"),
        );
        at.field("body").reject_if(
            body.len() > BODY_BYTES_MAX,
            "larger than 16 KiB; serve it from an upstream",
        );
        for name in headers.keys() {
            reject_reserved_header(name, at.field("headers"));
        }
    }

    pub(crate) fn compile(&self) -> DirectResponse {
        let Self {
            status,
            body,
            headers,
        } = self;
        let mut headers: Vec<(Box<str>, Box<str>)> = headers
            .iter()
            .map(|(name, value)| (name.as_str().into(), value.as_str().into()))
            .collect();
        if !body.is_empty() && !headers.iter().any(|(name, _)| **name == *"content-type") {
            let plain_text = "text/plain; charset=utf-8";
            headers.insert(0, ("content-type".into(), plain_text.into()));
        }
        DirectResponse {
            status: *status,
            body: body.as_bytes().into(),
            headers: headers.into(),
        }
    }
}

/// A fixed response from the config.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DirectResponse {
    /// 200 to 599.
    pub status: u16,
    /// The body.
    pub body: Box<[u8]>,
    /// Additional headers, with lower-case names.
    pub headers: Box<[(Box<str>, Box<str>)]>,
}
