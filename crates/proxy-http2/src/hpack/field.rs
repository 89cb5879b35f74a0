//! A decoded field. It is validated once, however often the peer refers to it.

use http::{HeaderName, HeaderValue, Method, header};

use super::table::field_size;
use crate::error::ConnectionError;

/// A field name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Name {
    Method,
    Scheme,
    Authority,
    Path,
    Protocol,
    Status,
    Regular(HeaderName),
}

impl Name {
    pub(super) fn parse(name: &[u8]) -> Result<Self, ConnectionError> {
        Ok(match name {
            b":method" => Self::Method,
            b":scheme" => Self::Scheme,
            b":authority" => Self::Authority,
            b":path" => Self::Path,
            b":protocol" => Self::Protocol,
            b":status" => Self::Status,
            _ => Self::Regular(
                HeaderName::from_lowercase(name)
                    .map_err(|_| ConnectionError::protocol("a field name is invalid"))?,
            ),
        })
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
        match self {
            Self::Method => b":method",
            Self::Scheme => b":scheme",
            Self::Authority => b":authority",
            Self::Path => b":path",
            Self::Protocol => b":protocol",
            Self::Status => b":status",
            Self::Regular(name) => name.as_str().as_bytes(),
        }
    }
}

/// What is wrong with a field, where that concerns only its stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Defect {
    InvalidPseudoValue,
    ConnectionSpecific,
    QuoteInName,
    /// The value had white space around it, which was removed.
    PaddedValue,
}

/// A field from a header block or a table.
#[derive(Debug, Clone)]
pub(crate) struct Field {
    pub(crate) name: Name,
    pub(crate) value: HeaderValue,
    /// Its size as it was sent.
    pub(crate) size: usize,
    pub(crate) defect: Option<Defect>,
}

impl Field {
    pub(super) fn new(name: Name, value: &[u8]) -> Result<Self, ConnectionError> {
        let invalid = || ConnectionError::protocol("a field value is invalid");
        let size = field_size(name.as_bytes(), value);
        let (text, defect) = match &name {
            Name::Regular(name) => {
                let trimmed = trim(value);
                let padding = (trimmed.len() < value.len()).then_some(Defect::PaddedValue);
                (trimmed, name_defect(name, value).or(padding))
            }
            Name::Method if Method::from_bytes(value).is_err() => return Err(invalid()),
            // It becomes an `Upgrade` field, which may be a list.
            Name::Protocol if value.split(|byte| *byte == b' ').all(is_pseudo_value) => {
                (value, None)
            }
            _ if is_pseudo_value(value) => (value, None),
            _ => (&[][..], Some(Defect::InvalidPseudoValue)),
        };
        Ok(Self {
            name,
            value: HeaderValue::from_bytes(text).map_err(|_| invalid())?,
            size,
            defect,
        })
    }
}

/// Whether HTTP/2 forbids a field (RFC 9113, 8.2.2).
pub(super) fn is_connection_specific(name: &HeaderName, value: &[u8]) -> bool {
    match *name {
        header::CONNECTION | header::TRANSFER_ENCODING | header::UPGRADE => true,
        header::TE => value != b"trailers",
        _ => matches!(name.as_str(), "keep-alive" | "proxy-connection"),
    }
}

fn name_defect(name: &HeaderName, value: &[u8]) -> Option<Defect> {
    if is_connection_specific(name, value) {
        return Some(Defect::ConnectionSpecific);
    }
    // `HeaderName` refuses all other characters that a token cannot have.
    name.as_str().contains('"').then_some(Defect::QuoteInName)
}

fn is_pseudo_value(value: &[u8]) -> bool {
    let is_visible = |byte: &u8| !byte.is_ascii_control() && *byte != b' ';
    !value.is_empty() && value.iter().all(is_visible) && str::from_utf8(value).is_ok()
}

/// Removes spaces and tabs only: a line break must still make the value invalid.
fn trim(mut value: &[u8]) -> &[u8] {
    while let [b' ' | b'\t', rest @ ..] | [rest @ .., b' ' | b'\t'] = value {
        value = rest;
    }
    value
}
