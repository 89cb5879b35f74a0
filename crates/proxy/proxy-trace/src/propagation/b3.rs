//! Zipkin's B3, as one header or as several (<https://github.com/openzipkin/b3-propagation>).

use smallvec::SmallVec;

use super::received::{Decision, Parent, Received};
use crate::context::{SpanContext, parse_hex, parse_span_id, span_id_hex, trace_id_hex, unpadded};

pub(super) const SINGLE: &str = "b3";
pub(super) const TRACE_ID: &str = "x-b3-traceid";
pub(super) const SPAN_ID: &str = "x-b3-spanid";
pub(super) const PARENT_SPAN_ID: &str = "x-b3-parentspanid";
pub(super) const SAMPLED: &str = "x-b3-sampled";
pub(super) const FLAGS: &str = "x-b3-flags";

/// Parses `{trace id}-{span id}[-{decision}][-{parent span id}]`, or a decision alone.
pub(super) fn parse_single(value: &[u8]) -> Option<Received> {
    let mut fields = value.trim_ascii().split(|byte| *byte == b'-').peekable();
    let parent = match fields.next_if(|field| field.len() > 1) {
        Some(trace_id) => Some(parse_ids(trace_id, fields.next()?)?),
        None => None,
    };
    let decision = match fields.next_if(|field| field.len() <= 1) {
        Some(b"0") => Some(Decision::Deny),
        Some(b"1") => Some(Decision::Accept),
        Some(b"d") => Some(Decision::Debug),
        Some(_) => return None,
        None => None,
    };
    if let Some(parent_span_id) = fields.next_if(|_| parent.is_some()) {
        parse_span_id(parent_span_id)?;
    }
    fields.next().is_none().then_some(Received {
        parent,
        decision,
        is_random: false,
    })
}

pub(super) fn format_single(span: &SpanContext, decision: Decision) -> SmallVec<u8, 68> {
    let mut value = SmallVec::from(unpadded(&trace_id_hex(span.trace_id)));
    value.push(b'-');
    value.extend(&span_id_hex(span.span_id));
    value.extend(match decision {
        Decision::Deny => b"-0",
        Decision::Accept => b"-1",
        Decision::Debug => b"-d",
    });
    if let Some(parent_id) = span.parent_id {
        value.push(b'-');
        value.extend(&span_id_hex(parent_id));
    }
    value
}

/// The values of the `x-b3-*` headers.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct MultiHeaders<'a> {
    pub(super) trace_id: Option<&'a [u8]>,
    pub(super) span_id: Option<&'a [u8]>,
    pub(super) parent_span_id: Option<&'a [u8]>,
    pub(super) sampled: Option<&'a [u8]>,
    pub(super) flags: Option<&'a [u8]>,
}

impl MultiHeaders<'_> {
    pub(super) fn is_present(&self) -> bool {
        *self != Self::default()
    }

    pub(super) fn parse(&self) -> Option<Received> {
        let parent = match (self.trace_id, self.span_id) {
            (Some(trace_id), Some(span_id)) => Some(parse_ids(trace_id, span_id)?),
            (None, None) => None,
            _ => return None,
        };
        if let Some(parent_span_id) = self.parent_span_id {
            parse_span_id(parent_span_id)?;
        }
        let decision = match (self.flags, self.sampled) {
            (Some(b"1"), _) => Some(Decision::Debug),
            // Tracers that predate the specification send words.
            (_, Some(b"1" | b"true")) => Some(Decision::Accept),
            (_, Some(b"0" | b"false")) => Some(Decision::Deny),
            (_, Some(_)) => return None,
            (_, None) => None,
        };
        Some(Received {
            parent,
            decision,
            is_random: false,
        })
    }
}

pub(super) fn write_multi(
    span: &SpanContext,
    decision: Decision,
    mut add: impl FnMut(&'static str, &[u8]),
) {
    add(TRACE_ID, unpadded(&trace_id_hex(span.trace_id)));
    add(SPAN_ID, &span_id_hex(span.span_id));
    if let Some(parent_id) = span.parent_id {
        add(PARENT_SPAN_ID, &span_id_hex(parent_id));
    }
    match decision {
        Decision::Deny => add(SAMPLED, b"0"),
        Decision::Accept => add(SAMPLED, b"1"),
        Decision::Debug => add(FLAGS, b"1"),
    }
}

fn parse_ids(trace_id: &[u8], span_id: &[u8]) -> Option<Parent> {
    let trace_id = parse_hex(trace_id, 32).or_else(|| parse_hex(trace_id, 16));
    Some(Parent {
        trace_id: trace_id.filter(|id| *id != 0)?,
        span_id: parse_span_id(span_id)?,
    })
}
