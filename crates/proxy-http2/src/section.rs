//! Collects the fields of one header block, and checks them as a request, a response or trailers
//! (RFC 9113, 8).

use std::borrow::Cow;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};

use crate::config::{BlockLimits, Config};
use crate::error::{ConnectionError, StreamError};
use crate::hpack::{Decoder, Defect, Field, Name, qpack};
use crate::message::{Flaw, Request, Response};

/// A decoded header block.
#[derive(Debug, Default)]
pub struct Section {
    method: Option<Method>,
    has_scheme: bool,
    authority: Option<HeaderValue>,
    path: Option<Bytes>,
    protocol: Option<HeaderValue>,
    status: Option<StatusCode>,
    fields: HeaderMap,
    content_length: Option<u64>,
    /// The size of all fields, including dropped ones (RFC 9113, 6.5.2).
    pub size: usize,
    is_truncated: bool,
    has_quoted_name: bool,
    has_padded_value: bool,
    malformed: Option<&'static str>,
}

impl Section {
    /// Decodes an HTTP/3 field section, up to the size limit. `None` if it is not valid QPACK.
    pub fn from_qpack(encoded: &[u8], config: &Config) -> Option<Self> {
        let mut section = Self::default();
        qpack::decode(encoded, |field| {
            section.size += field.size;
            match section.size > config.list_bytes_max() {
                true => section.is_truncated = true,
                false => section.add(field),
            }
            !section.is_truncated
        })?;
        Some(section)
    }

    /// Decodes the whole block even if its stream must fail, because it changes the table.
    pub(crate) fn decode(
        &mut self,
        decoder: &mut Decoder,
        block: &[u8],
        limits: BlockLimits,
    ) -> Result<(), ConnectionError> {
        decoder.decode(block, |field| {
            self.size += field.size;
            if self.size > limits.decoded_bytes {
                return Err(ConnectionError::overload("a header list is far too large"));
            }
            match self.size > limits.kept_bytes {
                true => self.is_truncated = true,
                false => self.add(field),
            }
            Ok(())
        })
    }

    fn add(&mut self, field: Cow<'_, Field>) {
        match field.defect {
            None => {}
            Some(Defect::PaddedValue) => self.has_padded_value = true,
            Some(Defect::QuoteInName) => self.has_quoted_name = true,
            Some(Defect::ConnectionSpecific) => return self.fail("a field is connection-specific"),
            Some(Defect::InvalidValue) => return self.fail("a field value is invalid"),
            Some(Defect::InvalidPseudoValue) => return self.fail("a pseudo-header is invalid"),
        }
        let value = field.value.as_bytes();
        let is_repeated = match &field.name {
            Name::Regular(_) => return self.add_regular(field.into_owned()),
            Name::Invalid(_) => return self.fail("a field name is invalid"),
            Name::Method => replace(&mut self.method, Method::from_bytes(value).ok()),
            Name::Scheme => std::mem::replace(&mut self.has_scheme, true),
            Name::Path => replace(&mut self.path, Some(without_fragment(value))),
            Name::Status => {
                let status = StatusCode::from_bytes(value).ok();
                status.is_none() | replace(&mut self.status, status)
            }
            Name::Authority => replace(&mut self.authority, Some(field.into_owned().value)),
            Name::Protocol => replace(&mut self.protocol, Some(field.into_owned().value)),
        };
        if is_repeated || !self.fields.is_empty() {
            self.fail("a pseudo-header is invalid, repeated or follows a regular field");
        }
    }

    fn add_regular(&mut self, field: Field) {
        let Name::Regular(name) = field.name else {
            return;
        };
        if name == header::CONTENT_LENGTH {
            let length = parse_length(field.value.as_bytes());
            if length.is_none() || self.content_length.or(length) != length {
                self.fail("content-length is malformed");
            }
            self.content_length = length;
        }
        self.is_truncated |= self.fields.try_append(name, field.value).is_err();
    }

    pub(crate) fn fail(&mut self, cause: &'static str) {
        self.malformed.get_or_insert(cause);
    }

    fn has_request_pseudo_header(&self) -> bool {
        self.method.is_some()
            || self.has_scheme
            || self.authority.is_some()
            || self.path.is_some()
            || self.protocol.is_some()
    }

    /// Whether it is a request head rather than trailers, even malformed ones.
    pub(crate) fn is_request(&self) -> bool {
        self.method.is_some() && (self.path.is_some() || self.authority.is_some())
    }

    /// `None` if it is malformed.
    pub fn into_request(self) -> Option<Request> {
        if self.malformed.is_some() || self.status.is_some() {
            return None;
        }
        if self.is_truncated {
            return Some(Request {
                method: self.method.unwrap_or_default(),
                flaw: Some(Flaw::TooLarge),
                ..Request::default()
            });
        }
        let method = self.method?;
        let is_connect = method == Method::CONNECT;
        let has_valid_target = match &self.path {
            _ if self.protocol.is_some() && !is_connect => false,
            path if is_connect && self.protocol.is_none() => path.is_none() && !self.has_scheme,
            Some(path) => self.has_scheme && (path.starts_with(b"/") || *path == "*"),
            None => false,
        };
        has_valid_target.then(|| Request {
            method,
            authority: self.authority,
            path: self.path.unwrap_or_default(),
            protocol: self.protocol,
            headers: self.fields,
            // The data of a CONNECT stream belongs to the tunnel, not to a body.
            content_length: self.content_length.filter(|_| !is_connect),
            flaw: match (self.has_quoted_name, self.has_padded_value) {
                (true, _) => Some(Flaw::QuoteInName),
                (false, true) => Some(Flaw::PaddedValue),
                (false, false) => None,
            },
        })
    }

    pub(crate) fn into_response(self) -> Result<Response, StreamError> {
        if self.is_truncated {
            return Err(StreamError::HeadTooLarge);
        }
        self.check_fields()?;
        match self.status {
            Some(status) if !self.has_request_pseudo_header() => Ok(Response {
                status,
                headers: self.fields,
                content_length: self.content_length,
            }),
            _ => Err(StreamError::Violation(
                "the response has the wrong pseudo-headers",
            )),
        }
    }

    /// Fails if they are malformed, or larger than `bytes_max`.
    pub fn into_trailers(self, bytes_max: usize) -> Result<HeaderMap, StreamError> {
        if self.is_truncated || self.size > bytes_max {
            return Err(StreamError::Violation("the trailers are too large"));
        }
        self.check_fields()?;
        if self.status.is_some() || self.has_request_pseudo_header() {
            return Err(StreamError::Violation("the trailers have a pseudo-header"));
        }
        Ok(self.fields)
    }

    /// Padded values are accepted, because gRPC error messages sometimes end with a space.
    fn check_fields(&self) -> Result<(), StreamError> {
        let quote = self
            .has_quoted_name
            .then_some("a field name contains a quote");
        match self.malformed.or(quote) {
            Some(cause) => Err(StreamError::Violation(cause)),
            None => Ok(()),
        }
    }
}

/// Returns whether `slot` already had a value.
fn replace<T>(slot: &mut Option<T>, value: Option<T>) -> bool {
    std::mem::replace(slot, value).is_some()
}

/// A fragment is not meant for a server (RFC 9110, 4.1).
fn without_fragment(path: &[u8]) -> Bytes {
    let end = path.iter().position(|byte| *byte == b'#');
    Bytes::copy_from_slice(&path[..end.unwrap_or(path.len())])
}

fn parse_length(value: &[u8]) -> Option<u64> {
    let digits = str::from_utf8(value).ok()?;
    digits.parse().ok().filter(|_| !digits.starts_with('+'))
}
