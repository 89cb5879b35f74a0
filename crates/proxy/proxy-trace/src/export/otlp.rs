//! Encodes spans as an OTLP `ExportTraceServiceRequest`.
//!
//! Building the whole message tree would allocate for every attribute, and prost would measure each
//! attribute once for every level above it. So the leaves are encoded from reused messages, and
//! joined here: appending a field to an encoded message is valid protobuf. An attribute that equals
//! the one in the same position of the previous span is not encoded again.

use opentelemetry_proto::tonic::common::v1::{AnyValue, InstrumentationScope, KeyValue, any_value};
use opentelemetry_proto::tonic::resource::v1::Resource;
use opentelemetry_proto::tonic::trace::v1::{
    self as proto, ResourceSpans, ScopeSpans, SpanFlags, Status, status::StatusCode,
};
use prost::Message;

use super::clock::Clock;
use crate::batch::{Span, SpanKind, Value};

/// The numbers of the fields that join the messages.
const REQUEST_RESOURCE_SPANS: u8 = 1;
const RESOURCE_SCOPE_SPANS: u8 = 2;
const SCOPE_SPANS: u8 = 2;
const SPAN_ATTRIBUTES: u8 = 9;

/// W3C's flag, which is the lowest bit of a span's `flags`.
const FLAG_SAMPLED: u32 = 1;

#[derive(Debug, Default)]
pub(super) struct OtlpEncoder {
    /// A `ResourceSpans` with only the resource.
    resource: Vec<u8>,
    /// A `ScopeSpans` with only the scope.
    scope: Vec<u8>,
    /// The current span, without its attributes.
    span: proto::Span,
    server_attributes: Vec<EncodedAttribute>,
    client_attributes: Vec<EncodedAttribute>,
    /// The `spans` fields of the current request.
    spans: Vec<u8>,
}

impl OtlpEncoder {
    pub(super) fn new(resource: &[(&str, &str)]) -> Self {
        let attributes = resource.iter().map(|(key, value)| {
            let mut attribute = EncodedAttribute::default();
            attribute.set(key, Value::Text(value));
            attribute.message
        });
        let resource = ResourceSpans {
            resource: Some(Resource {
                attributes: attributes.collect(),
                ..Resource::default()
            }),
            ..ResourceSpans::default()
        };
        let scope = ScopeSpans {
            scope: Some(InstrumentationScope {
                name: "skein".into(),
                version: env!("CARGO_PKG_VERSION").into(),
                ..InstrumentationScope::default()
            }),
            ..ScopeSpans::default()
        };
        Self {
            resource: resource.encode_to_vec(),
            scope: scope.encode_to_vec(),
            ..Self::default()
        }
    }

    /// Appends a request with `spans` to `out`.
    pub(super) fn encode<'a>(
        &mut self,
        spans: impl Iterator<Item = Span<'a>>,
        clock: &Clock,
        out: &mut Vec<u8>,
    ) {
        self.spans.clear();
        for span in spans {
            self.add(span, clock);
        }
        let scope_bytes = self.scope.len() + self.spans.len();
        let resource_bytes = self.resource.len() + field_bytes(scope_bytes);
        out.reserve(field_bytes(resource_bytes));
        start_field(REQUEST_RESOURCE_SPANS, resource_bytes, out);
        out.extend_from_slice(&self.resource);
        start_field(RESOURCE_SCOPE_SPANS, scope_bytes, out);
        out.extend_from_slice(&self.scope);
        out.extend_from_slice(&self.spans);
    }

    fn add(&mut self, span: Span<'_>, clock: &Clock) {
        set_span(&mut self.span, span, clock);
        let attributes = match span.head.kind {
            SpanKind::Server => &mut self.server_attributes,
            SpanKind::Client => &mut self.client_attributes,
        };
        let count = span.attributes().len();
        if attributes.len() < count {
            attributes.resize_with(count, EncodedAttribute::default);
        }
        let mut bytes = self.span.encoded_len();
        for (attribute, (key, value)) in attributes.iter_mut().zip(span.attributes()) {
            attribute.set(key, value);
            bytes += attribute.field.len();
        }
        start_field(SCOPE_SPANS, bytes, &mut self.spans);
        append(&self.span, &mut self.spans);
        for attribute in &attributes[..count] {
            self.spans.extend_from_slice(&attribute.field);
        }
    }
}

/// Sets all fields of `message` but the attributes, in the buffers that it already has.
fn set_span(message: &mut proto::Span, span: Span<'_>, clock: &Clock) {
    let context = &span.head.context;
    let (trace_id, span_id) = (
        context.trace_id.to_be_bytes(),
        context.span_id.to_be_bytes(),
    );
    trace_id[..].clone_into(&mut message.trace_id);
    span_id[..].clone_into(&mut message.span_id);
    message.parent_span_id.clear();
    if let Some(id) = context.parent_id {
        message.parent_span_id.extend_from_slice(&id.to_be_bytes());
    }
    span.trace_state.clone_into(&mut message.trace_state);
    span.name.clone_into(&mut message.name);
    message.set_kind(match span.head.kind {
        SpanKind::Server => proto::span::SpanKind::Server,
        SpanKind::Client => proto::span::SpanKind::Client,
    });
    message.flags = FLAG_SAMPLED | SpanFlags::ContextHasIsRemoteMask as u32;
    if span.head.kind == SpanKind::Server && context.parent_id.is_some() {
        message.flags |= SpanFlags::ContextIsRemoteMask as u32;
    }
    message.start_time_unix_nano = clock.unix_nanos(span.head.started);
    message.end_time_unix_nano = clock.unix_nanos(span.head.ended);
    message.status = span.error.map(|error| Status {
        message: error.into(),
        code: StatusCode::Error.into(),
    });
}

/// An attribute, and its encoding as a field of a span.
#[derive(Debug, Default)]
struct EncodedAttribute {
    message: KeyValue,
    field: Vec<u8>,
}

impl EncodedAttribute {
    #[inline]
    fn set(&mut self, key: &str, value: Value<&str>) {
        if self.value() != Some(value) || self.message.key != key {
            self.replace(key, value);
        }
    }

    #[inline]
    fn value(&self) -> Option<Value<&str>> {
        match self.message.value.as_ref()?.value.as_ref()? {
            any_value::Value::StringValue(text) => Some(Value::Text(text)),
            any_value::Value::IntValue(number) => Some(Value::Number(*number)),
            any_value::Value::BoolValue(value) => Some(Value::Bool(*value)),
            _ => None,
        }
    }

    fn replace(&mut self, key: &str, value: Value<&str>) {
        use any_value::Value::{BoolValue, IntValue, StringValue};
        key.clone_into(&mut self.message.key);
        let AnyValue { value: slot } = self.message.value.get_or_insert_default();
        match (value, slot) {
            (Value::Text(text), Some(StringValue(buffer))) => text.clone_into(buffer),
            (Value::Text(text), slot) => *slot = Some(StringValue(text.into())),
            (Value::Number(number), slot) => *slot = Some(IntValue(number)),
            (Value::Bool(value), slot) => *slot = Some(BoolValue(value)),
        }
        self.field.clear();
        start_field(SPAN_ATTRIBUTES, self.message.encoded_len(), &mut self.field);
        append(&self.message, &mut self.field);
    }
}

/// Writes the tag and length of a message field. `number` must be below 16.
fn start_field(number: u8, message_bytes: usize, out: &mut Vec<u8>) {
    const LENGTH_DELIMITED: u8 = 2;
    out.push(number << 3 | LENGTH_DELIMITED);
    prost::encode_length_delimiter(message_bytes, out).expect("a vector grows as needed");
}

/// The size of a message field with its tag and length.
fn field_bytes(message_bytes: usize) -> usize {
    1 + prost::length_delimiter_len(message_bytes) + message_bytes
}

fn append(message: &impl Message, out: &mut Vec<u8>) {
    message.encode(out).expect("a vector grows as needed");
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
    use proptest::prelude::*;

    use super::*;
    use crate::batch::Batch;
    use crate::testing::{head, seeded};

    fn decode(encoder: &mut OtlpEncoder, batch: &Batch, clock: &Clock) -> ResourceSpans {
        let mut bytes = Vec::new();
        encoder.encode(batch.spans(), clock, &mut bytes);
        let request = ExportTraceServiceRequest::decode(&*bytes).unwrap();
        let [only] = request.resource_spans.try_into().unwrap();
        only
    }

    fn read(attribute: &KeyValue) -> (&str, Value<&str>) {
        let value = match attribute.value.as_ref().and_then(|it| it.value.as_ref()) {
            Some(any_value::Value::StringValue(text)) => Value::Text(&**text),
            Some(any_value::Value::IntValue(number)) => Value::Number(*number),
            Some(any_value::Value::BoolValue(value)) => Value::Bool(*value),
            other => panic!("unexpected value {other:?}"),
        };
        (&attribute.key, value)
    }

    #[test]
    fn the_published_types_decode_a_request() {
        let (server, mut root) = (head(SpanKind::Server), head(SpanKind::Client));
        root.context.parent_id = None;
        let mut batch = Batch::default();
        batch.add(server, |span| {
            span.set_name(|text| text.push("GET"));
            span.set_trace_state("a=1");
            span.set_error("no route");
        });
        batch.add(root, |_| {});
        let clock = Clock {
            instant: server.started,
            unix_time: Duration::from_secs(7),
        };
        let mut encoder = OtlpEncoder::new(&[("service.name", "edge")]);
        let decoded = decode(&mut encoder, &batch, &clock);

        let resource = decoded.resource.unwrap();
        let service = read(&resource.attributes[0]);
        assert_eq!(service, ("service.name", Value::Text("edge")));
        let [scope] = decoded.scope_spans.try_into().unwrap();
        assert_eq!(scope.scope.unwrap().name, "skein");
        let expected = proto::Span {
            trace_id: server.context.trace_id.to_be_bytes().into(),
            span_id: vec![0, 0, 0, 0, 0, 0, 0, 2],
            parent_span_id: vec![0, 0, 0, 0, 0, 0, 0, 1],
            trace_state: "a=1".into(),
            flags: 0x301,
            name: "GET".into(),
            kind: proto::span::SpanKind::Server.into(),
            start_time_unix_nano: 7_000_000_000,
            end_time_unix_nano: 7_005_000_000,
            status: Some(Status {
                message: "no route".into(),
                code: StatusCode::Error.into(),
            }),
            ..proto::Span::default()
        };
        assert_eq!(scope.spans[0], expected);
        let second = &scope.spans[1];
        assert!(second.parent_span_id.is_empty() && second.trace_state.is_empty());
        assert_eq!((second.flags, &second.status), (0x101, &None));
    }

    proptest! {
        #![proptest_config(seeded(64))]

        /// Few keys and values, so that cached encodings are both reused and replaced.
        #[test]
        fn attributes_never_leak_into_another_span(
            spans in prop::collection::vec(
                (any::<bool>(), prop::collection::vec((0..2_usize, 0..6_usize), 0..5)),
                1..12,
            ),
        ) {
            let mut batch = Batch::default();
            for (is_server, attributes) in spans {
                let kind = if is_server { SpanKind::Server } else { SpanKind::Client };
                batch.add(head(kind), |span| {
                    for (key, value) in attributes {
                        let key = ["a", "b"][key];
                        match value {
                            0 | 1 => span.number(key, value),
                            2 => span.mark(key),
                            _ => span.custom(key, &"é".repeat(100 * (value - 3))),
                        }
                    }
                });
            }
            let mut encoder = OtlpEncoder::new(&[]);
            for _ in 0..2 {
                let decoded = decode(&mut encoder, &batch, &Clock::now());
                let decoded = &decoded.scope_spans[0].spans;
                prop_assert_eq!(decoded.len(), batch.len());
                for (decoded, span) in decoded.iter().zip(batch.spans()) {
                    prop_assert!(decoded.attributes.iter().map(read).eq(span.attributes()));
                }
            }
        }
    }
}
