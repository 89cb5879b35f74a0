//! QPACK (RFC 9204) without a dynamic table. It has HPACK's integers and strings.

use std::sync::LazyLock;

use super::field::Field;
use super::integer;

/// The static table (RFC 9204, appendix A), with consecutive entries of one name joined.
#[rustfmt::skip]
const STATIC: &[(&str, &[&str])] = &[
    (":authority", &[""]), (":path", &["/"]), ("age", &["0"]), ("content-disposition", &[""]),
    ("content-length", &["0"]), ("cookie", &[""]), ("date", &[""]), ("etag", &[""]),
    ("if-modified-since", &[""]), ("if-none-match", &[""]), ("last-modified", &[""]),
    ("link", &[""]), ("location", &[""]), ("referer", &[""]), ("set-cookie", &[""]),
    (":method", &["CONNECT", "DELETE", "GET", "HEAD", "OPTIONS", "POST", "PUT"]),
    (":scheme", &["http", "https"]),
    (":status", &["103", "200", "304", "404", "503"]),
    ("accept", &["*/*", "application/dns-message"]),
    ("accept-encoding", &["gzip, deflate, br"]),
    ("accept-ranges", &["bytes"]),
    ("access-control-allow-headers", &["cache-control", "content-type"]),
    ("access-control-allow-origin", &["*"]),
    ("cache-control", &["max-age=0", "max-age=2592000", "max-age=604800", "no-cache", "no-store",
        "public, max-age=31536000"]),
    ("content-encoding", &["br", "gzip"]),
    ("content-type", &["application/dns-message", "application/javascript", "application/json",
        "application/x-www-form-urlencoded", "image/gif", "image/jpeg", "image/png", "text/css",
        "text/html; charset=utf-8", "text/plain", "text/plain;charset=utf-8"]),
    ("range", &["bytes=0-"]),
    ("strict-transport-security", &["max-age=31536000", "max-age=31536000; includesubdomains",
        "max-age=31536000; includesubdomains; preload"]),
    ("vary", &["accept-encoding", "origin"]),
    ("x-content-type-options", &["nosniff"]),
    ("x-xss-protection", &["1; mode=block"]),
    (":status", &["100", "204", "206", "302", "400", "403", "421", "425", "500"]),
    ("accept-language", &[""]),
    ("access-control-allow-credentials", &["FALSE", "TRUE"]),
    ("access-control-allow-headers", &["*"]),
    ("access-control-allow-methods", &["get", "get, post, options", "options"]),
    ("access-control-expose-headers", &["content-length"]),
    ("access-control-request-headers", &["content-type"]),
    ("access-control-request-method", &["get", "post"]),
    ("alt-svc", &["clear"]), ("authorization", &[""]),
    ("content-security-policy", &["script-src 'none'; object-src 'none'; base-uri 'none'"]),
    ("early-data", &["1"]), ("expect-ct", &[""]), ("forwarded", &[""]), ("if-range", &[""]),
    ("origin", &[""]), ("purpose", &["prefetch"]), ("server", &[""]),
    ("timing-allow-origin", &["*"]), ("upgrade-insecure-requests", &["1"]),
    ("user-agent", &[""]), ("x-forwarded-for", &[""]),
    ("x-frame-options", &["deny", "sameorigin"]),
];

static STATIC_FIELDS: LazyLock<Vec<(Field, Box<[u8]>)>> = LazyLock::new(|| {
    let runs = STATIC.iter();
    runs.flat_map(|(name, values)| {
        values
            .iter()
            .map(move |value| Field::from_text(name, value))
    })
    .collect()
});

/// The start of a section that refers to no dynamic entry (RFC 9204, 4.5.1).
pub(super) const PREFIX: [u8; 2] = [0, 0];

/// Removes the prefix of a section. `None` if it is invalid.
pub(crate) fn start_section(input: &mut &[u8]) -> Option<()> {
    // The required insert count is zero, and the base is not negative.
    let [0, 0..0x80, ..] = input else {
        return None;
    };
    *input = &input[1..];
    integer::decode(input, 7).map(drop)
}

/// Removes a field from `input`, and appends its line to `out`. `None` if it is invalid.
pub(crate) fn field(input: &mut &[u8], out: &mut Vec<u8>) -> Option<Field> {
    let stored = |index: usize| {
        STATIC_FIELDS
            .get(index)
            .map(|(field, line)| (*field, &**line))
    };
    let first = *input.first()?;
    let (named, never_indexed_bit) = match first >> 4 {
        0b1100.. => {
            let (field, line) = stored(integer::decode(input, 6)?)?;
            out.extend_from_slice(line);
            return Some(field);
        }
        0b0101 | 0b0111 => (Some(stored(integer::decode(input, 4)?)?), 0x20),
        0b0010 | 0b0011 => (None, 0x10),
        _ => return None,
    };
    let mut field = Field::literal(named, 3, input, out)?;
    field.is_sensitive = first & never_indexed_bit != 0;
    Some(field)
}

/// Appends a field line. No later hop may index a secret one.
pub(super) fn encode(out: &mut Vec<u8>, name: &[u8], value: &[u8], is_secret: bool) {
    let mut index = 0;
    let run = STATIC.iter().find(|(known, values)| {
        let is_named = known.as_bytes() == name;
        index += if is_named { 0 } else { values.len() };
        is_named
    });
    match run.map(|(_, values)| values.iter().position(|it| it.as_bytes() == value)) {
        Some(Some(offset)) if !is_secret => return integer::encode(out, 0xc0, 6, index + offset),
        Some(_) => integer::encode(out, if is_secret { 0x70 } else { 0x50 }, 4, index),
        None => {
            integer::encode(out, if is_secret { 0x30 } else { 0x20 }, 3, name.len());
            out.extend_from_slice(name);
        }
    }
    integer::encode(out, 0, 7, value.len());
    out.extend_from_slice(value);
}
