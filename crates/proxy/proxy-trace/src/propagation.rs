//! Reads the trace context of a request, decides on sampling, and writes the context for upstreams.

mod b3;
mod received;
mod w3c;

use std::borrow::Cow;

use http::{HeaderName, HeaderValue};
use http_head::HeaderList;
use proxy_config::compiled::{Percent, Propagation, SamplingSpec, Tracing};
use rand::{Rng, RngExt as _};

use self::received::{Decision, Received};
use crate::context::SpanContext;

/// A span, and what is needed to pass it on in request headers.
#[derive(Debug, Clone, Copy)]
pub struct Trace {
    /// The span that receivers of the headers take as their parent.
    pub span: SpanContext,
    formats: Propagation,
    /// The request's `tracestate` is valid and belongs to this trace.
    keeps_state: bool,
    /// W3C's flag that the trace id is random.
    is_random: bool,
    /// B3's demand that every service samples the trace.
    is_debug: bool,
}

impl Trace {
    /// Starts the span of a request. It continues the trace in `headers`, or else starts a new one.
    pub fn start(headers: &HeaderList, settings: &Tracing, rng: &mut impl Rng) -> Self {
        Self::start_with(headers, settings, SamplingSpec::default(), rng)
    }

    /// The same, with the sampling of a virtual host or route.
    pub fn start_with(
        headers: &HeaderList,
        settings: &Tracing,
        sampling: SamplingSpec,
        rng: &mut impl Rng,
    ) -> Self {
        let sent = TraceHeaders::find(headers);
        let w3c = sent.traceparent();
        let b3 = sent.b3.and_then(b3::parse_single);
        let formats = [w3c, b3, sent.b3_multi.parse()];
        // B3 may carry a sampling decision without any ids.
        let mut valid = formats.iter().flatten();
        let with_ids = valid.clone().find(|it| it.parent.is_some());
        let received = with_ids.or_else(|| valid.next());
        let received = received.copied().unwrap_or_default();

        let follows_client = sampling.client_sampling.unwrap_or(settings.client_sampling);
        let share = sampling.sample_percent.unwrap_or(settings.sample);
        let decision = received.decision.filter(|_| follows_client);
        let is_sampled = match decision {
            Some(decision) => decision != Decision::Deny,
            // Not derived from the trace id, which the client may have chosen.
            None => rng.random_range(0..Percent::WHOLE) < share.millionths(),
        };
        Self {
            span: SpanContext {
                trace_id: match received.parent {
                    Some(parent) => parent.trace_id,
                    None => rng.random::<u128>().max(1),
                },
                span_id: new_span_id(rng),
                parent_id: received.parent.map(|parent| parent.span_id),
                is_sampled,
            },
            formats: Propagation {
                w3c: settings.propagation.w3c || sent.traceparents > 0,
                b3: settings.propagation.b3 || sent.b3.is_some(),
                b3_multi: settings.propagation.b3_multi || sent.b3_multi.is_present(),
            },
            keeps_state: w3c.is_some() && sent.has_tracestate && w3c::has_valid_state(headers),
            is_random: received.is_random,
            is_debug: decision == Some(Decision::Debug),
        }
    }

    /// Starts a span below this one.
    pub fn child(&self, rng: &mut impl Rng) -> Self {
        let span = SpanContext {
            span_id: new_span_id(rng),
            parent_id: Some(self.span.span_id),
            ..self.span
        };
        Self { span, ..*self }
    }

    /// Whether a request header must not be forwarded, because it would contradict this span.
    #[inline]
    pub fn replaces(&self, name: &str) -> bool {
        match name {
            w3c::TRACESTATE => !self.keeps_state,
            w3c::TRACEPARENT | b3::SINGLE => true,
            b3::TRACE_ID | b3::SPAN_ID | b3::PARENT_SPAN_ID | b3::SAMPLED | b3::FLAGS => true,
            _ => false,
        }
    }

    /// Calls `add` with the name and value of each header that identifies this span.
    pub fn write_headers(&self, mut add: impl FnMut(&'static str, &[u8])) {
        if self.formats.w3c {
            let value = w3c::format_traceparent(&self.span, self.is_random);
            add(w3c::TRACEPARENT, &value);
        }
        let decision = match (self.is_debug, self.span.is_sampled) {
            (true, _) => Decision::Debug,
            (false, true) => Decision::Accept,
            (false, false) => Decision::Deny,
        };
        if self.formats.b3 {
            add(b3::SINGLE, &b3::format_single(&self.span, decision));
        }
        if self.formats.b3_multi {
            b3::write_multi(&self.span, decision, add);
        }
    }

    /// Replaces the trace headers in `headers` by those of this span.
    pub fn inject(&self, headers: &mut HeaderList) {
        headers.retain(|field| !self.replaces(field.name().as_str()));
        self.write_headers(|name, value| {
            let value = HeaderValue::from_bytes(value).expect("digits and hyphens are valid");
            headers.insert(HeaderName::from_static(name), value);
        });
    }
}

/// The `tracestate` that [`Trace::start`] keeps for these headers, as one list.
pub(crate) fn trace_state(headers: &HeaderList) -> Option<Cow<'_, str>> {
    let state = w3c::joined_state(headers)?;
    TraceHeaders::find(headers).traceparent()?;
    w3c::is_valid_state(&state).then_some(state)
}

fn new_span_id(rng: &mut impl Rng) -> u64 {
    rng.random::<u64>().max(1)
}

/// The trace headers of a request, not yet parsed.
#[derive(Default)]
struct TraceHeaders<'a> {
    traceparent: &'a [u8],
    traceparents: usize,
    has_tracestate: bool,
    b3: Option<&'a [u8]>,
    b3_multi: b3::MultiHeaders<'a>,
}

impl<'a> TraceHeaders<'a> {
    /// One pass over the headers costs less than a lookup for each name.
    fn find(headers: &'a HeaderList) -> Self {
        let mut found = Self::default();
        for (name, value) in headers {
            let b3_field = match name.as_str() {
                w3c::TRACEPARENT => {
                    found.traceparent = value.as_bytes();
                    found.traceparents += 1;
                    continue;
                }
                w3c::TRACESTATE => {
                    found.has_tracestate = true;
                    continue;
                }
                b3::SINGLE => &mut found.b3,
                b3::TRACE_ID => &mut found.b3_multi.trace_id,
                b3::SPAN_ID => &mut found.b3_multi.span_id,
                b3::PARENT_SPAN_ID => &mut found.b3_multi.parent_span_id,
                b3::SAMPLED => &mut found.b3_multi.sampled,
                b3::FLAGS => &mut found.b3_multi.flags,
                _ => continue,
            };
            // In B3, the first of several values counts.
            b3_field.get_or_insert_with(|| value.as_bytes());
        }
        found
    }

    /// A repeated `traceparent` is invalid.
    fn traceparent(&self) -> Option<Received> {
        match self.traceparents {
            1 => w3c::parse_traceparent(self.traceparent),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests;
