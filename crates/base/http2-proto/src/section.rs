//! Collects the fields of one header block, and checks them as a request, a response or trailers
//! (RFC 9113, 8).

use http::{HeaderValue, Method, StatusCode};
use http_head::{HeaderList, ListBuilder, NameClass, Token, any_byte};

use crate::config::{BlockLimits, Config};
use crate::error::{ConnectionError, Reason, StreamError};
use crate::hpack::{Decoder, Defect, Field, Kind, Pseudo, qpack};
use crate::message::{Flaw, Request, Response};

const UNDECODABLE: ConnectionError = ConnectionError {
    reason: Reason::COMPRESSION_ERROR,
    cause: "a header block cannot be decoded",
};

/// A decoded header block.
#[derive(Debug, Default)]
pub struct Section {
    method: Option<Method>,
    has_scheme: bool,
    has_authority: bool,
    path: Option<String>,
    protocol: Option<Box<HeaderValue>>,
    status: Option<StatusCode>,
    fields: ListBuilder,
    has_regular: bool,
    content_length: Option<u64>,
    /// The size of all fields, including dropped ones (RFC 9113, 6.5.2).
    pub size: usize,
    is_truncated: bool,
    has_padded_value: bool,
    malformed: Option<&'static str>,
}

impl Section {
    /// Decodes an HTTP/3 field section, up to the size limit. `None` if it is not valid QPACK.
    pub fn from_qpack(mut encoded: &[u8], config: &Config) -> Option<Self> {
        let mut section = Self::default();
        qpack::start_section(&mut encoded)?;
        while !encoded.is_empty() && !section.is_truncated {
            let start = section.fields.buffer().len();
            let field = qpack::field(&mut encoded, section.fields.buffer())?;
            section.add(field, start, config.list_bytes_max());
        }
        Some(section)
    }

    /// Decodes the whole block even if its stream must fail, because it changes the table.
    #[inline(never)]
    pub(crate) fn decode(
        &mut self,
        decoder: &mut Decoder,
        mut block: &[u8],
        limits: BlockLimits,
    ) -> Result<(), ConnectionError> {
        decoder.start_block(&mut block).ok_or(UNDECODABLE)?;
        while !block.is_empty() {
            let start = self.fields.buffer().len();
            let field = decoder
                .field(&mut block, self.fields.buffer())
                .ok_or(UNDECODABLE)?;
            self.add(field, start, limits.kept_bytes);
            if self.size > limits.decoded_bytes {
                return Err(ConnectionError::overload("a header list is far too large"));
            }
        }
        Ok(())
    }

    /// Takes in the field whose line is in the buffer from `start` on.
    #[inline(always)]
    fn add(&mut self, field: Field, start: usize, kept_bytes: usize) {
        self.size += field.size();
        match field.kind {
            _ if self.size > kept_bytes => self.is_truncated = true,
            _ if field.defect.is_some_and(|defect| self.note_defect(defect)) => {}
            Kind::Regular(class) => {
                if class.token == Some(Token::ContentLength) {
                    self.add_length(field, start);
                }
                self.has_regular = true;
                return self
                    .fields
                    .accept(start, field.name_len(), class, field.is_sensitive);
            }
            Kind::Pseudo(name) => return self.add_pseudo(name, field, start),
            Kind::Invalid => self.fail("a field name is invalid"),
        }
        self.fields.buffer().truncate(start);
    }

    /// Returns whether the field must be dropped.
    #[cold]
    fn note_defect(&mut self, defect: Defect) -> bool {
        match defect {
            Defect::PaddedValue => self.has_padded_value = true,
            Defect::ConnectionSpecific => self.fail("a field is connection-specific"),
            Defect::InvalidValue => self.fail("a field value is invalid"),
            Defect::InvalidPseudoValue => self.fail("a pseudo-header is invalid"),
        }
        defect != Defect::PaddedValue
    }

    #[inline(always)]
    fn add_pseudo(&mut self, name: Pseudo, field: Field, start: usize) {
        let value = field.value(&self.fields.buffer()[start..]);
        let is_repeated = match name {
            Pseudo::Method => replace(&mut self.method, Method::from_bytes(value).ok()),
            Pseudo::Scheme => std::mem::replace(&mut self.has_scheme, true),
            Pseudo::Path => replace(&mut self.path, without_fragment(value)),
            Pseudo::Status => {
                let status = StatusCode::from_bytes(value).ok();
                status.is_none() | replace(&mut self.status, status)
            }
            Pseudo::Authority => std::mem::replace(&mut self.has_authority, true),
            Pseudo::Protocol => replace(
                &mut self.protocol,
                HeaderValue::from_bytes(value).ok().map(Box::new),
            ),
        };
        if is_repeated || self.has_regular {
            self.fail("a pseudo-header is invalid, repeated or follows a regular field");
        }
        if name != Pseudo::Authority {
            return self.fields.buffer().truncate(start);
        }
        // The line becomes a `host` field, by overwriting the end of its name.
        let host = Token::Host.as_str();
        let start = start + field.name_len() - host.len();
        self.fields.buffer()[start..start + host.len()].copy_from_slice(host.as_bytes());
        self.fields.accept(
            start,
            host.len(),
            NameClass::of(&Token::Host),
            field.is_sensitive,
        );
    }

    fn add_length(&mut self, field: Field, start: usize) {
        let length = parse_length(field.value(&self.fields.buffer()[start..]));
        if length.is_none() || self.content_length.or(length) != length {
            self.fail("content-length is malformed");
        }
        self.content_length = length;
    }

    pub(crate) fn fail(&mut self, cause: &'static str) {
        self.malformed.get_or_insert(cause);
    }

    fn has_request_pseudo_header(&self) -> bool {
        self.method.is_some()
            || self.has_scheme
            || self.has_authority
            || self.path.is_some()
            || self.protocol.is_some()
    }

    /// Whether it is a request head rather than trailers, even malformed ones.
    pub(crate) fn is_request(&self) -> bool {
        self.method.is_some() && (self.path.is_some() || self.has_authority)
    }

    /// `None` if it is malformed.
    #[inline(always)]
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
            Some(path) => self.has_scheme && (path.starts_with('/') || *path == "*"),
            None => false,
        };
        if !has_valid_target {
            return None;
        }
        Some(Request {
            method,
            has_authority: self.has_authority,
            path: self.path.unwrap_or_default(),
            protocol: self.protocol,
            headers: self.fields.finish(),
            // The data of a CONNECT stream belongs to the tunnel, not to a body.
            content_length: self.content_length.filter(|_| !is_connect),
            flaw: self.has_padded_value.then_some(Flaw::PaddedValue),
        })
    }

    #[inline(always)]
    pub(crate) fn into_response(self) -> Result<Response, StreamError> {
        if self.is_truncated {
            return Err(StreamError::HeadTooLarge);
        }
        self.check_fields()?;
        match self.status {
            Some(status) if !self.has_request_pseudo_header() => Ok(Response {
                status,
                headers: self.fields.finish(),
                content_length: self.content_length,
            }),
            _ => Err(StreamError::Violation(
                "the response has the wrong pseudo-headers",
            )),
        }
    }

    /// Fails if they are malformed, or larger than `bytes_max`.
    pub fn into_trailers(self, bytes_max: usize) -> Result<HeaderList, StreamError> {
        if self.is_truncated || self.size > bytes_max {
            return Err(StreamError::Violation("the trailers are too large"));
        }
        self.check_fields()?;
        if self.status.is_some() || self.has_request_pseudo_header() {
            return Err(StreamError::Violation("the trailers have a pseudo-header"));
        }
        Ok(self.fields.finish())
    }

    /// Padded values are accepted, because gRPC error messages sometimes end with a space.
    fn check_fields(&self) -> Result<(), StreamError> {
        match self.malformed {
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
fn without_fragment(path: &[u8]) -> Option<String> {
    let path = str::from_utf8(path).ok()?;
    let end = any_byte(path.as_bytes(), |byte| byte == b'#').then(|| path.find('#'));
    Some(path[..end.flatten().unwrap_or(path.len())].to_owned())
}

fn parse_length(value: &[u8]) -> Option<u64> {
    let add = |sum: u64, digit: &u8| {
        sum.checked_mul(10)?
            .checked_add(char::from(*digit).to_digit(10)?.into())
    };
    value.iter().try_fold(0, add).filter(|_| !value.is_empty())
}
