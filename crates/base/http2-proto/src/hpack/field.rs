//! A decoded field. It is validated and classified once, however often the peer refers to it.
//!
//! Its text is a line as in HTTP/1.1, which is how both the tables and the heads store it.

use http::{HeaderName, Method};
use http_head::{Name, NameClass, Token, TokenSet, Value, any_byte};

use super::table::FIELD_OVERHEAD;
use super::{huffman, integer};

/// The name of a pseudo-header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pseudo {
    Method,
    Scheme,
    Authority,
    Path,
    Protocol,
    Status,
}

impl Pseudo {
    pub(super) const COUNT: usize = Self::Status as usize + 1;

    #[inline]
    pub(super) const fn of(name: &[u8]) -> Option<Self> {
        Some(match name {
            b":method" => Self::Method,
            b":scheme" => Self::Scheme,
            b":authority" => Self::Authority,
            b":path" => Self::Path,
            b":protocol" => Self::Protocol,
            b":status" => Self::Status,
            _ => return None,
        })
    }
}

/// The kind of a name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Pseudo(Pseudo),
    Regular(NameClass),
    Invalid,
}

impl Kind {
    #[inline(never)]
    fn of(name: &[u8]) -> Self {
        let class = NameClass::of(name);
        let is_valid = match class.is_unusual {
            true => HeaderName::from_lowercase(name).is_ok(),
            false => (1..=Name::BYTES_MAX).contains(&name.len()),
        };
        match is_valid {
            true => Self::Regular(class),
            false => Pseudo::of(name).map_or(Self::Invalid, Self::Pseudo),
        }
    }
}

/// What is wrong with a field. It concerns only its stream (RFC 9113, 8.1.1).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Defect {
    InvalidValue,
    InvalidPseudoValue,
    ConnectionSpecific,
    /// The value had white space around it, which was removed.
    PaddedValue,
}

/// What is known about a line.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Field {
    pub(crate) kind: Kind,
    pub(crate) defect: Option<Defect>,
    /// The next hop must not index it either (RFC 7541, 6.2.3).
    pub(crate) is_sensitive: bool,
    // An HPACK integer has at most 29 bits.
    name_len: u32,
    size: u32,
}

/// A field of a table, and its line.
pub(super) type Stored<'a> = (Field, &'a [u8]);

impl Field {
    pub(crate) fn name_len(self) -> usize {
        self.name_len as usize
    }

    /// Its size as it was sent.
    pub(crate) fn size(self) -> usize {
        self.size as usize
    }

    /// The value in its `line`.
    pub(crate) fn value(self, line: &[u8]) -> &[u8] {
        &line[self.name_len() + 2..line.len() - 2]
    }

    /// An entry of a static table.
    pub(super) fn from_text(name: &str, value: &str) -> (Self, Box<[u8]>) {
        let mut line = format!("{name}: {value}").into_bytes();
        let field = Self::finish(Kind::of(name.as_bytes()), name.len(), &mut line, 0, false);
        (field, line.into())
    }

    /// Removes the strings of a literal field from `input`, and appends its line to `out`. Unless it
    /// is `named` after a stored field, the length of its name starts in the lowest `name_bits`.
    #[inline(always)]
    pub(super) fn literal(
        named: Option<Stored<'_>>,
        name_bits: u32,
        input: &mut &[u8],
        out: &mut Vec<u8>,
    ) -> Option<Self> {
        let start = out.len();
        let kind = match named {
            Some((field, line)) => {
                out.extend_from_slice(&line[..field.name_len() + 2]);
                field.kind
            }
            None => {
                string(input, name_bits, out)?;
                let kind = Kind::of(&out[start..]);
                out.extend_from_slice(b": ");
                kind
            }
        };
        let name_len = out.len() - start - 2;
        let is_printable = string(input, 7, out)?;
        Some(Self::finish(kind, name_len, out, start, is_printable))
    }

    /// Checks the line from `start` on, and ends it.
    #[inline(always)]
    fn finish(
        kind: Kind,
        name_len: usize,
        out: &mut Vec<u8>,
        start: usize,
        is_printable: bool,
    ) -> Self {
        let value = &out[start + name_len + 2..];
        let size = name_len + value.len() + FIELD_OVERHEAD;
        let mut defect = defect(kind, value, is_printable);
        if let (Kind::Regular(_), [b' ' | b'\t', ..] | [.., b' ' | b'\t']) = (kind, value) {
            trim(out, start + name_len + 2);
            defect = defect.or(Some(Defect::PaddedValue));
        }
        out.extend_from_slice(b"\r\n");
        Self {
            kind,
            defect,
            is_sensitive: false,
            name_len: name_len as u32,
            size: size as u32,
        }
    }
}

/// Moves a string from `input` to `out` (RFC 7541, 5.2). Its length starts in the lowest `bits`. The
/// result is true if it is known to have no control characters.
#[inline(always)]
fn string(input: &mut &[u8], bits: u32, out: &mut Vec<u8>) -> Option<bool> {
    let is_huffman = input.first()? & (1 << bits) != 0;
    let length = integer::decode(input, bits)?;
    let bytes = input.split_off(..length)?;
    if is_huffman {
        return huffman::decode(bytes, out);
    }
    out.extend_from_slice(bytes);
    Some(false)
}

#[inline(always)]
fn defect(kind: Kind, value: &[u8], is_printable: bool) -> Option<Defect> {
    match kind {
        Kind::Regular(_) if !is_printable && Value::new(value).is_none() => {
            Some(Defect::InvalidValue)
        }
        Kind::Regular(class) if is_connection_specific(class.token, value) => {
            Some(Defect::ConnectionSpecific)
        }
        Kind::Pseudo(name) => (!is_pseudo_value(name, value)).then_some(Defect::InvalidPseudoValue),
        Kind::Regular(_) | Kind::Invalid => None,
    }
}

/// Whether HTTP/2 forbids a field (RFC 9113, 8.2.2).
#[inline]
pub(super) fn is_connection_specific(name: Option<Token>, value: &[u8]) -> bool {
    use Token::{Connection, KeepAlive, ProxyConnection, Te, TransferEncoding, Upgrade};
    const NAMES: TokenSet = TokenSet::of(&[
        Connection,
        KeepAlive,
        ProxyConnection,
        Te,
        TransferEncoding,
        Upgrade,
    ]);
    NAMES.contains(name) && (name != Some(Te) || value != b"trailers")
}

fn is_pseudo_value(name: Pseudo, value: &[u8]) -> bool {
    let is_word = |word: &[u8]| {
        !word.is_empty()
            && !any_byte(word, |byte| (byte <= b' ') | (byte == 0x7f))
            && (word.is_ascii() || str::from_utf8(word).is_ok())
    };
    match name {
        Pseudo::Method => Method::from_bytes(value).is_ok(),
        // It becomes an `Upgrade` field, which may be a list.
        Pseudo::Protocol => value.split(|byte| *byte == b' ').all(is_word),
        _ => is_word(value),
    }
}

/// Removes the white space around what follows `start`.
#[cold]
fn trim(out: &mut Vec<u8>, start: usize) {
    let value = out.split_off(start);
    out.extend_from_slice(value.trim_ascii());
}
