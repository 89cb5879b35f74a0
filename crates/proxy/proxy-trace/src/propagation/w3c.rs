//! W3C Trace Context: `traceparent` and `tracestate` (<https://www.w3.org/TR/trace-context-2/>).

use std::borrow::Cow;

use http::HeaderName;
use http_head::HeaderList;
use smallvec::SmallVec;

use super::received::{Decision, Parent, Received};
use crate::context::{SpanContext, parse_hex, parse_span_id, span_id_hex, trace_id_hex};

pub(super) const TRACEPARENT: &str = "traceparent";
pub(super) const TRACESTATE: &str = "tracestate";

const FLAG_SAMPLED: u8 = 0x01;
const FLAG_RANDOM: u8 = 0x02;
const INVALID_VERSION: u128 = 0xff;
/// The specification's limits for `tracestate`.
const MEMBERS_MAX: usize = 32;
const KEY_OR_VALUE_BYTES_MAX: usize = 256;

/// Parses `{version}-{trace id}-{span id}-{flags}`.
pub(super) fn parse_traceparent(value: &[u8]) -> Option<Received> {
    let mut fields = value.trim_ascii().split(|byte| *byte == b'-');
    let version = parse_hex(fields.next()?, 2).filter(|version| *version != INVALID_VERSION)?;
    let trace_id = parse_hex(fields.next()?, 32).filter(|id| *id != 0)?;
    let span_id = parse_span_id(fields.next()?)?;
    let flags = u8::try_from(parse_hex(fields.next()?, 2)?).ok()?;
    // Only later versions may append fields.
    if version == 0 && fields.next().is_some() {
        return None;
    }
    Some(Received {
        parent: Some(Parent { trace_id, span_id }),
        decision: Some(match flags & FLAG_SAMPLED {
            0 => Decision::Deny,
            _ => Decision::Accept,
        }),
        is_random: flags & FLAG_RANDOM != 0,
    })
}

/// Always version 0, without the flags that it does not define.
pub(super) fn format_traceparent(span: &SpanContext, is_random: bool) -> [u8; 55] {
    let mut value = *b"00-00000000000000000000000000000000-0000000000000000-00";
    value[3..35].copy_from_slice(&trace_id_hex(span.trace_id));
    value[36..52].copy_from_slice(&span_id_hex(span.span_id));
    value[54] += u8::from(span.is_sampled) * FLAG_SAMPLED + u8::from(is_random) * FLAG_RANDOM;
    value
}

/// The `tracestate` headers as one list; `None` if there is none, or one is not ASCII.
pub(super) fn joined_state(headers: &HeaderList) -> Option<Cow<'_, str>> {
    static NAME: HeaderName = HeaderName::from_static(TRACESTATE);
    let mut values = headers.get_all(&NAME);
    let mut list = Cow::from(values.next()?.to_str().ok()?);
    for value in values {
        list.to_mut().extend([",", value.to_str().ok()?]);
    }
    Some(list)
}

pub(super) fn has_valid_state(headers: &HeaderList) -> bool {
    joined_state(headers).is_some_and(|list| is_valid_state(&list))
}

/// Whether `list` is a valid `tracestate` with at least one member.
pub(super) fn is_valid_state(list: &str) -> bool {
    let mut keys = SmallVec::<&str, MEMBERS_MAX>::new();
    let members = list.split(',').map(str::trim_ascii);
    for member in members.filter(|member| !member.is_empty()) {
        let Some((key, value)) = member.split_once('=') else {
            return false;
        };
        if !is_key(key) || !is_value(value) || keys.len() == MEMBERS_MAX || keys.contains(&key) {
            return false;
        }
        keys.push(key);
    }
    !keys.is_empty()
}

fn is_key(key: &str) -> bool {
    let is_alphanumeric = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    key.len() <= KEY_OR_VALUE_BYTES_MAX
        && key.starts_with(is_alphanumeric)
        && (key.chars()).all(|c| is_alphanumeric(c) || matches!(c, '_' | '-' | '*' | '/' | '@'))
}

fn is_value(value: &str) -> bool {
    (1..=KEY_OR_VALUE_BYTES_MAX).contains(&value.len())
        && (value.bytes()).all(|byte| matches!(byte, b' '..=b'~') && byte != b'=')
}
