//! A mock OTLP collector, and the spans that it has received.

use std::collections::BTreeMap;

use bytes::Bytes;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::{KeyValue, any_value::Value};
use opentelemetry_proto::tonic::trace::v1::span::SpanKind;
use opentelemetry_proto::tonic::trace::v1::status::StatusCode;
use prost::Message as _;

use crate::harness::TIMEOUT;
use crate::support::{Gateway, Server};

/// A span, with its ids and values as text.
#[derive(Debug)]
pub(super) struct Span {
    pub(super) trace_id: String,
    pub(super) id: String,
    pub(super) parent_id: String,
    pub(super) trace_state: String,
    pub(super) kind: SpanKind,
    pub(super) name: String,
    pub(super) started: u64,
    pub(super) ended: u64,
    pub(super) error: Option<String>,
    /// Including those of the resource.
    pub(super) attributes: BTreeMap<String, String>,
}

impl Span {
    /// An empty value means that the attribute must be absent.
    #[track_caller]
    pub(super) fn assert_has(&self, expected: &[(&str, &str)]) {
        for (key, value) in expected {
            let found = self.attributes.get(*key).map(String::as_str);
            let expected = (!value.is_empty()).then_some(*value);
            assert_eq!(found, expected, "{key} of {self:#?}");
        }
    }
}

/// Accepts every request, over HTTP and gRPC.
pub(super) async fn collector() -> Server {
    Server::ok().await
}

/// `config`, with tracing to `collector` and these further settings.
pub(super) fn traced(collector: &Server, settings: &str, config: &str) -> String {
    let address = collector.address();
    with_tracing(&format!("otlp: 'http://{address}', {settings}"), config)
}

pub(super) fn with_tracing(settings: &str, config: &str) -> String {
    format!("kind: Defaults\naccess_log: json\ntracing: {{ {settings} }}\n---\n{config}")
}

/// Shuts the proxy down, which exports what is buffered, and returns all that `collector` has got.
pub(super) async fn drain(gateway: &Gateway, collector: &Server) -> Vec<Span> {
    gateway.proxy.server.drain(TIMEOUT).await;
    collector.requests().iter().flat_map(decode).collect()
}

pub(super) fn decode(request: &http::Request<Bytes>) -> Vec<Span> {
    let mut message = &request.body()[..];
    if request.headers()["content-type"] == "application/grpc" {
        let (header, rest) = message.split_at(5);
        assert_eq!(header, &(rest.len() as u64).to_be_bytes()[3..]);
        message = rest;
    }
    let request = ExportTraceServiceRequest::decode(message).unwrap();
    let [resource_spans] = request.resource_spans.try_into().unwrap();
    let resource = resource_spans.resource.unwrap().attributes;
    let spans = resource_spans
        .scope_spans
        .into_iter()
        .flat_map(|it| it.spans);
    let spans = spans.map(|span| Span {
        trace_id: hex(&span.trace_id),
        id: hex(&span.span_id),
        parent_id: hex(&span.parent_span_id),
        kind: span.kind(),
        started: span.start_time_unix_nano,
        ended: span.end_time_unix_nano,
        attributes: span.attributes.iter().chain(&resource).map(text).collect(),
        error: (span.status)
            .filter(|status| status.code() == StatusCode::Error)
            .map(|status| status.message),
        trace_state: span.trace_state,
        name: span.name,
    });
    spans.collect()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn text(attribute: &KeyValue) -> (String, String) {
    let value = match attribute.value.clone().unwrap().value.unwrap() {
        Value::StringValue(text) => text,
        Value::IntValue(number) => number.to_string(),
        Value::BoolValue(value) => value.to_string(),
        other => panic!("unexpected value {other:?}"),
    };
    (attribute.key.clone(), value)
}
