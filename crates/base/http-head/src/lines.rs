//! The lines of an HTTP/1 head, and the syntax of its first one (RFC 9112, 2 to 4).

use http::{Method, StatusCode, Version};

use crate::scan::{is_control, skip_text};

/// Which line ends a head may have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LineEnds {
    /// Only CR LF. For requests, which may be hostile.
    Strict,
    /// Also a bare LF, which old upstreams send.
    Lenient,
}

/// The part of a head that is invalid or incomplete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ParseError {
    /// The method, target, status or reason.
    FirstLine,
    /// Neither HTTP/1.0 nor HTTP/1.1.
    Version,
    /// A field name.
    Name,
    /// A field value.
    Value,
    /// There are more fields than the limit.
    TooManyFields,
}

/// The end of the line that contains `at`, and the start of the next. `None` at a control character.
#[inline(always)]
pub(crate) fn line_end(input: &[u8], mut at: usize, ends: LineEnds) -> Option<(usize, usize)> {
    loop {
        at = skip_text(input, at, b' ');
        if input.get(at..at + 2) == Some(b"\r\n") {
            return Some((at, at + 2));
        }
        match *input.get(at)? {
            b'\n' if ends == LineEnds::Lenient => return Some((at, at + 1)),
            byte if is_control(byte) => return None,
            _ => at += 1,
        }
    }
}

/// Removes a request line from `input`. Its target is UTF-8 without white space and ASCII controls.
#[inline]
pub fn request_line<'a>(input: &mut &'a [u8]) -> Result<(Method, &'a str, Version), ParseError> {
    let method = word(input)
        .and_then(|it| Method::from_bytes(it).ok())
        .ok_or(ParseError::FirstLine)?;
    let target = word(input)
        .and_then(|it| str::from_utf8(it).ok())
        .ok_or(ParseError::FirstLine)?;
    let version = version(input)?;
    *input = input.strip_prefix(b"\r\n").ok_or(ParseError::FirstLine)?;
    Ok((method, target, version))
}

/// Removes a status line from `input`, and returns its reason phrase last.
#[inline]
pub fn status_line<'a>(
    input: &mut &'a [u8],
) -> Result<(Version, StatusCode, &'a [u8]), ParseError> {
    let version = version(input)?;
    let rest = after_spaces(input).ok_or(ParseError::Version)?;
    let (end, next) = line_end(rest, 0, LineEnds::Lenient).ok_or(ParseError::FirstLine)?;
    let (code, reason) = rest[..end]
        .split_at_checked(3)
        .ok_or(ParseError::FirstLine)?;
    let status = StatusCode::from_bytes(code).map_err(|_| ParseError::FirstLine)?;
    *input = &rest[next..];
    match reason {
        [] => Ok((version, status, reason)),
        _ => Ok((
            version,
            status,
            after_spaces(reason).ok_or(ParseError::FirstLine)?,
        )),
    }
}

/// Removes a word that is not empty, and the space after it.
#[inline(always)]
fn word<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let mut end = skip_text(input, 0, b'!');
    while input.get(end) == Some(&b'~') {
        end = skip_text(input, end + 1, b'!');
    }
    let (word, rest) = input.split_at_checked(end)?;
    *input = rest.strip_prefix(b" ")?;
    (end > 0).then_some(word)
}

#[inline(always)]
fn version(input: &mut &[u8]) -> Result<Version, ParseError> {
    match input.split_off(..8) {
        Some(text) if text == b"HTTP/1.1" => Ok(Version::HTTP_11),
        Some(text) if text == b"HTTP/1.0" => Ok(Version::HTTP_10),
        _ => Err(ParseError::Version),
    }
}

/// `None` unless it starts with a space.
#[inline(always)]
fn after_spaces(text: &[u8]) -> Option<&[u8]> {
    let mut text = text.strip_prefix(b" ")?;
    while let [b' ', rest @ ..] = text {
        text = rest;
    }
    Some(text)
}
