//! Rewrites the irregular heads and trailers of old upstreams, for a second attempt at parsing.
//!
//! A repair never adds a line, and never changes a character of a field that frames the body.

use bytes::Bytes;

/// A response head with a regular status line and [`fields`]. `None` if it is not HTTP.
pub(super) fn response_head(head: &[u8]) -> Option<Bytes> {
    let (line, rest) = head.split_at(memchr::memchr(b'\n', head)? + 1);
    let mut words = line
        .split(|byte| *byte == b' ' || byte.is_ascii_control())
        .filter(|word| !word.is_empty());
    let mut out = match words.next()?.strip_prefix(b"HTTP/")? {
        b"1.1" => b"HTTP/1.1 ".to_vec(),
        [b'0'..=b'9', b'.', b'0'..=b'9'] => b"HTTP/1.0 ".to_vec(),
        _ => return None,
    };
    out.extend_from_slice(without_leading_zeros(words.next()?));
    for word in words {
        out.push(b' ');
        out.extend_from_slice(word);
    }
    out.extend_from_slice(b"\r\n");
    for line in fields(rest).split_inclusive(|byte| *byte == b'\n') {
        let (mut name, value) = line.split_at(memchr::memchr(b':', line).unwrap_or(0));
        // A proxy removes the spaces after a name (RFC 9112, 5.1).
        while let [rest @ .., b' ' | b'\t'] = name {
            name = rest;
        }
        out.extend([name, value].concat());
    }
    // Its sender may have meant a bare CR as the end of the line.
    (!line.trim_ascii_end().contains(&b'\r')).then(|| out.into())
}

/// Unfolds lines (RFC 9112, 5.2), and replaces control characters in values by spaces (RFC 9110,
/// 5.5). A bare CR stays invalid.
fn fields(section: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(section.len());
    let mut is_framing = false;
    for line in section.split_inclusive(|byte| *byte == b'\n') {
        let indent = line
            .iter()
            .take_while(|byte| matches!(byte, b' ' | b'\t'))
            .count();
        let value = if indent > 0 && !out.is_empty() {
            out.truncate(out.trim_ascii_end().len());
            out.push(b' ');
            &line[indent..]
        } else {
            let (name, value) = line.split_at(memchr::memchr(b':', line).unwrap_or(line.len()));
            let is_named = |other: &[u8]| name.trim_ascii().eq_ignore_ascii_case(other);
            is_framing = is_named(b"content-length") || is_named(b"transfer-encoding");
            out.extend_from_slice(name);
            value
        };
        out.extend(value.iter().map(|&byte| match byte {
            b'\t' | b'\r' | b'\n' => byte,
            _ if byte.is_ascii_control() && !is_framing => b' ',
            _ => byte,
        }));
    }
    out
}

/// Like [`fields`], without those that have an invalid name. The body is complete by now, and a
/// recipient may discard trailers (RFC 9112, 7.1.2). A status line, or any line without a colon, stays
/// invalid, because it may be the start of another response.
pub(super) fn trailers(section: &[u8]) -> Bytes {
    let mut out = Vec::with_capacity(section.len());
    for line in fields(section).split_inclusive(|byte| *byte == b'\n') {
        let is_misnamed = memchr::memchr(b':', line).is_some_and(|end| !is_token(&line[..end]));
        if !is_misnamed || line.starts_with(b"HTTP/") || line.trim_ascii_end().contains(&b'\r') {
            out.extend_from_slice(line);
        }
    }
    out.into()
}

/// RFC 9110, 5.6.2.
fn is_token(name: &[u8]) -> bool {
    let is_allowed = |byte: &u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(byte);
    !name.is_empty() && name.iter().all(is_allowed)
}

/// A decimal or hexadecimal number without its padding.
pub(super) fn without_leading_zeros(mut number: &[u8]) -> &[u8] {
    while matches!(number, [b'0', next, ..] if next.is_ascii_hexdigit()) {
        number = &number[1..];
    }
    number
}
