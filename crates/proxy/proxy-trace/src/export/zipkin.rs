//! Encodes spans as the JSON of Zipkin's API, version 2 (<https://zipkin.io/zipkin-api/>).

use super::clock::Clock;
use crate::batch::{Span, SpanKind, Value};
use crate::context::{span_id_hex, trace_id_hex, unpadded};
use crate::conventions::CLUSTER;

#[derive(Debug)]
pub(super) struct ZipkinEncoder {
    /// What all spans share: the local endpoint, and the start of the tags.
    common: Vec<u8>,
}

impl ZipkinEncoder {
    /// Zipkin has no resource, so each span gets its attributes as tags.
    pub(super) fn new(service_name: &str, resource: &[(&str, &str)]) -> Self {
        let mut common = br#","localEndpoint":{"serviceName":"#.to_vec();
        write_string(service_name, &mut common);
        common.extend_from_slice(br#"},"tags":{"otel.scope.name":"skein""#);
        for (key, value) in resource {
            write_tag(key, Value::Text(value), &mut common);
        }
        Self { common }
    }

    /// Appends a list of `spans` to `out`.
    pub(super) fn encode<'a>(
        &self,
        spans: impl Iterator<Item = Span<'a>>,
        clock: &Clock,
        out: &mut Vec<u8>,
    ) {
        out.push(b'[');
        for (index, span) in spans.enumerate() {
            if index > 0 {
                out.push(b',');
            }
            self.write_span(span, clock, out);
        }
        out.push(b']');
    }

    fn write_span(&self, span: Span<'_>, clock: &Clock, out: &mut Vec<u8>) {
        let (head, context) = (span.head, &span.head.context);
        out.extend_from_slice(br#"{"traceId":""#);
        out.extend_from_slice(unpadded(&trace_id_hex(context.trace_id)));
        out.extend_from_slice(br#"","id":""#);
        out.extend_from_slice(&span_id_hex(context.span_id));
        if let Some(parent_id) = context.parent_id {
            out.extend_from_slice(br#"","parentId":""#);
            out.extend_from_slice(&span_id_hex(parent_id));
        }
        out.extend_from_slice(match head.kind {
            SpanKind::Server => br#"","kind":"SERVER","name":"#,
            SpanKind::Client => br#"","kind":"CLIENT","name":"#,
        });
        write_string(span.name, out);

        let [started, ended] = [head.started, head.ended].map(|at| clock.unix_nanos(at) / 1000);
        let mut digits = itoa::Buffer::new();
        out.extend_from_slice(br#","timestamp":"#);
        out.extend_from_slice(digits.format(started).as_bytes());
        // A duration of 0 would mean that the span has not finished.
        let duration = ended.saturating_sub(started).max(1);
        out.extend_from_slice(br#","duration":"#);
        out.extend_from_slice(digits.format(duration).as_bytes());

        // This shows an upstream in Zipkin's dependency graph even if it reports no spans itself.
        if head.kind == SpanKind::Client
            && let Some(Value::Text(cluster)) = span.attribute(CLUSTER)
        {
            out.extend_from_slice(br#","remoteEndpoint":{"serviceName":"#);
            write_string(cluster, out);
            out.push(b'}');
        }
        out.extend_from_slice(&self.common);
        for (key, value) in span.attributes() {
            write_tag(key, value, out);
        }
        if let Some(message) = span.error {
            write_tag("otel.status_code", Value::Text("ERROR"), out);
            let message = if message.is_empty() { "true" } else { message };
            write_tag("error", Value::Text(message), out);
        }
        out.extend_from_slice(b"}}");
    }
}

/// Writes a tag that follows another one. All values of tags are strings.
fn write_tag(key: &str, value: Value<&str>, out: &mut Vec<u8>) {
    out.push(b',');
    write_string(key, out);
    out.push(b':');
    match value {
        Value::Text(text) => write_string(text, out),
        Value::Number(number) => write_string(itoa::Buffer::new().format(number), out),
        Value::Bool(value) => write_string(if value { "true" } else { "false" }, out),
    }
}

fn write_string(text: &str, out: &mut Vec<u8>) {
    serde_json::to_writer(out, text).expect("a vector grows as needed");
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::json;

    use super::*;
    use crate::batch::Batch;
    use crate::testing::head;

    #[test]
    fn spans_are_valid_json_for_any_text() {
        let (client, mut root) = (head(SpanKind::Client), head(SpanKind::Server));
        (root.context.trace_id, root.context.parent_id) = (0xab, None);
        (root.started, root.ended) = (client.started, client.started);
        let mut batch = Batch::default();
        batch.add(client, |span| {
            span.set_name(|text| text.push("GET"));
            span.text(CLUSTER, "api");
            span.number("status", 503);
            span.mark("mirror");
            span.custom("a\"b", "\\\n\u{1}é");
            span.set_error("");
        });
        batch.add(root, |span| span.text(CLUSTER, "api"));
        let clock = Clock {
            instant: client.started,
            unix_time: Duration::from_secs(7),
        };
        let mut bytes = Vec::new();
        ZipkinEncoder::new("e\"dge", &[("node", "n1")]).encode(batch.spans(), &clock, &mut bytes);

        let expected = json!([
            {
                "traceId": "0af7651916cd43dd8448eb211c80319c",
                "id": "0000000000000002", "parentId": "0000000000000001",
                "kind": "CLIENT", "name": "GET", "timestamp": 7_000_000, "duration": 5000,
                "localEndpoint": { "serviceName": "e\"dge" },
                "remoteEndpoint": { "serviceName": "api" },
                "tags": {
                    "otel.scope.name": "skein", "node": "n1", "skein.cluster": "api",
                    "status": "503", "mirror": "true", "a\"b": "\\\n\u{1}é",
                    "otel.status_code": "ERROR", "error": "true",
                },
            },
            {
                "traceId": "00000000000000ab", "id": "0000000000000002",
                "kind": "SERVER", "name": "", "timestamp": 7_000_000, "duration": 1,
                "localEndpoint": { "serviceName": "e\"dge" },
                "tags": { "otel.scope.name": "skein", "node": "n1", "skein.cluster": "api" },
            },
        ]);
        let decoded: serde_json::Value = serde_json::from_slice(&bytes).unwrap();
        assert_eq!(decoded, expected);
    }
}
