//! The `tracing` of Defaults.

use std::sync::Arc;

use proxy_config::compiled::{ExportProtocol, Propagation, Tracing};
use proxy_config::parse_documents;

use crate::{compiled, set, texts};

fn document(fields: &str) -> String {
    format!("kind: Defaults\ntracing: {{ {fields} }}")
}

fn tracing(fields: &str) -> Arc<Tracing> {
    let config = compiled(&set(&document(fields))).config;
    config.defaults.tracing.clone().unwrap()
}

fn errors(fields: &str) -> String {
    texts(&parse_documents("in.yaml", &document(fields)).unwrap_err()).join("\n")
}

#[test]
fn a_base_url_gets_the_path_of_its_protocol() {
    use ExportProtocol::{OtlpGrpc, OtlpHttp, Zipkin};
    let export = "/opentelemetry.proto.collector.trace.v1.TraceService/Export";
    for (fields, protocol, path) in [
        ("otlp: 'http://c:1'", OtlpHttp, "/v1/traces"),
        ("otlp: 'http://c:1/?a=1'", OtlpHttp, "/v1/traces?a=1"),
        (
            "otlp: 'http://c:1/x', protocol: http/protobuf",
            OtlpHttp,
            "/x",
        ),
        ("otlp: 'http://c:1', protocol: gRPC", OtlpGrpc, export),
        ("zipkin: 'http://c:1/'", Zipkin, "/api/v2/spans"),
        ("zipkin: 'http://c:1/api/v2/spans'", Zipkin, "/api/v2/spans"),
    ] {
        let export = &tracing(fields).export;
        assert_eq!(export.url.to_string(), format!("http://c:1{path}"));
        assert_eq!(export.protocol, protocol);
    }
}

#[test]
fn propagation_defaults_to_what_the_collector_suggests() {
    let formats = |fields| {
        let Propagation { w3c, b3, b3_multi } = tracing(fields).propagation;
        [w3c, b3, b3_multi]
    };
    assert_eq!(formats("otlp: 'http://c'"), [true, false, false]);
    assert_eq!(formats("zipkin: 'http://c'"), [true, false, true]);
    assert_eq!(formats("zipkin: 'http://c', propagation: []"), [false; 3]);
    let opentelemetry = "otlp: 'http://c', propagation: [tracecontext, b3, b3multi]";
    assert_eq!(formats(opentelemetry), [true; 3]);
}

#[test]
fn invalid_settings_are_rejected() {
    assert!(errors("sample_percent: 1").contains("there is no collector"));
    assert!(errors("zipkin: 'http://c', protocol: grpc").contains("remove `protocol`"));
    assert!(errors("otlp: 'http://c/v1/traces', protocol: grpc").contains("has no path"));
    for (fields, expected) in [
        ("zipkin: 'http://c'", "mutually exclusive"),
        ("sample_percent: 101", "not a percentage"),
        ("trusted_ca: /ca.pem", "does not use TLS"),
        ("service_name: ''", "invalid name"),
        ("propagation: [jaeger]", "jaeger"),
        ("attributes: { http.route: a }", "reserved"),
        ("header_attributes: { skein.a: a }", "reserved"),
        ("header_attributes: { a: Authorization }", "credentials"),
        (
            "attributes: { a: b }, header_attributes: { a: b }",
            "keep one",
        ),
        ("headers: { Content-Type: a }", "controls this header"),
    ] {
        let errors = errors(&format!("otlp: 'http://c', {fields}"));
        assert!(errors.contains(expected), "{fields}: {errors}");
    }
}

#[test]
fn collector_headers_appear_in_no_error_and_no_debug_output() {
    let errors = errors("otlp: 'http://c', headers: { authorization: ' hunter2' }");
    assert!(errors.contains("invalid header value") && !errors.contains("hunter2"));

    let fields = "otlp: 'http://c', headers: { Authorization: hunter2 }";
    let (resources, tracing) = (parse_documents("in", &document(fields)), tracing(fields));
    assert_eq!(tracing.export.headers["authorization"], "hunter2");
    assert!(!format!("{resources:?} {tracing:?}").contains("hunter2"));
}
