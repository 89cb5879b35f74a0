//! A decoded field. It is validated once, however often the peer refers to it.

use http::{HeaderName, HeaderValue, Method, header};

use super::table::field_size;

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
    /// Not a name. The table still needs its length.
    Invalid(usize),
}

impl Name {
    pub(super) fn parse(name: &[u8]) -> Self {
        match name {
            b":method" => Self::Method,
            b":scheme" => Self::Scheme,
            b":authority" => Self::Authority,
            b":path" => Self::Path,
            b":protocol" => Self::Protocol,
            b":status" => Self::Status,
            _ => HeaderName::from_lowercase(name).map_or(Self::Invalid(name.len()), Self::Regular),
        }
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
            Self::Invalid(_) => b":invalid",
        }
    }
}

/// What is wrong with a field. It concerns only its stream (RFC 9113, 8.1.1).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Defect {
    InvalidValue,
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
    pub(super) fn new(name: Name, value: &[u8]) -> Self {
        let size = match name {
            Name::Invalid(length) => length + field_size(&[], value),
            _ => field_size(name.as_bytes(), value),
        };
        let (text, defect) = match &name {
            Name::Regular(name) => {
                let trimmed = trim(value);
                let padding = (trimmed.len() < value.len()).then_some(Defect::PaddedValue);
                (trimmed, name_defect(name, value).or(padding))
            }
            Name::Invalid(_) => (&[][..], None),
            Name::Method if Method::from_bytes(value).is_err() => {
                (&[][..], Some(Defect::InvalidPseudoValue))
            }
            // It becomes an `Upgrade` field, which may be a list.
            Name::Protocol if value.split(|byte| *byte == b' ').all(is_pseudo_value) => {
                (value, None)
            }
            _ if is_pseudo_value(value) => (value, None),
            _ => (&[][..], Some(Defect::InvalidPseudoValue)),
        };
        let (value, defect) = match HeaderValue::from_bytes(text) {
            Ok(value) => (value, defect),
            Err(_) => (HeaderValue::from_static(""), Some(Defect::InvalidValue)),
        };
        Self {
            name,
            value,
            size,
            defect,
        }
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
