//! Fuzz targets: whatever trace headers arrive, those that leave are valid and agree. Not part of
//! the product.

use http::{HeaderValue, Uri};
use http_head::HeaderList;
use proxy_config::compiled::{ExportProtocol, Percent, Propagation, SpanExport, Tracing};
use rand::SeedableRng as _;
use rand::rngs::StdRng;

use crate::propagation::{Trace, trace_state};
use crate::retry_info::retry_delay;

type Target = fn(&[u8]);

/// The targets by name.
pub const TARGETS: &[(&str, Target)] = &[
    ("trace_headers", trace_headers),
    ("otlp_status", otlp_status),
];

const NAMES: [&str; 8] = [
    "traceparent",
    "tracestate",
    "b3",
    "x-b3-traceid",
    "x-b3-spanid",
    "x-b3-parentspanid",
    "x-b3-sampled",
    "x-b3-flags",
];

/// Settings that sample everything, and propagate only the formats that arrive.
pub(crate) fn settings() -> Tracing {
    Tracing {
        export: SpanExport {
            url: Uri::default(),
            protocol: ExportProtocol::OtlpHttp,
            ca: None,
            headers: http::HeaderMap::new(),
            secret_headers: Vec::new(),
            service_name: "skein".into(),
        },
        sample: Percent::default(),
        client_sampling: true,
        propagation: Propagation::default(),
        attributes: Box::default(),
        header_attributes: Box::default(),
    }
}

/// The input is a collector's `google.rpc.Status`.
fn otlp_status(bytes: &[u8]) {
    assert!(retry_delay(bytes).is_none() || String::from_utf8_lossy(bytes).contains("RetryInfo"));
}

/// Each line of the input is a header: one byte that selects its name, then its value.
fn trace_headers(bytes: &[u8]) {
    let mut headers = HeaderList::new();
    for line in bytes.split(|byte| *byte == b'\n').take(100) {
        if let Some((name, value)) = line.split_first()
            && let Ok(value) = HeaderValue::from_bytes(value)
        {
            headers.append(NAMES[usize::from(*name) % NAMES.len()], value);
        }
    }
    let (settings, rng) = (settings(), &mut StdRng::seed_from_u64(0));
    let sent = Trace::start(&headers, &settings, rng).child(rng);
    let state = trace_state(&headers).map(String::from);
    sent.inject(&mut headers);
    assert_eq!(headers.contains_key("tracestate"), state.is_some());
    assert_eq!(trace_state(&headers).map(String::from), state);

    for format in [&NAMES[..1], &NAMES[2..3], &NAMES[3..]] {
        let fields = headers.iter().filter(|it| format.contains(&it.0.as_str()));
        let alone: HeaderList = fields.map(|it| (it.0, it.1)).collect();
        if !alone.is_empty() {
            let next = Trace::start(&alone, &settings, rng).span;
            assert_eq!(next.trace_id, sent.span.trace_id);
            assert_eq!(next.parent_id, Some(sent.span.span_id));
            assert_eq!(next.is_sampled, sent.span.is_sampled);
        }
    }
}

#[test]
fn seeded_mutations_of_valid_headers_keep_the_formats_consistent() {
    use rand::RngExt as _;

    let valid = b"000-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01\n1a=1,b@c=2\n\
        2463ac35c9f6413ad-a2fb4a1d1a96d312-d-0020000000000001\n\
        3463ac35c9f6413ad48485a3953bb6124\n4a2fb4a1d1a96d312\n50020000000000001\n60\n70";
    let rng = &mut StdRng::seed_from_u64(31);
    for _ in 0..2000 {
        let mut input = valid.to_vec();
        for _ in 0..rng.random_range(0..6) {
            let at = rng.random_range(0..input.len());
            match rng.random_range(0..3) {
                0 => drop(input.remove(at)),
                1 => input[at] = b"01df-,= \n"[rng.random_range(0..9)],
                _ => input[at] = rng.random(),
            }
        }
        trace_headers(&input);
    }
}
