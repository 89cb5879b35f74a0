//! Tests of reading and writing trace headers.

use proptest::prelude::{any, prop_assert_eq, proptest};
use rand::SeedableRng as _;
use rand::rngs::StdRng;

use super::*;
use crate::fuzz::settings;
use crate::testing::{headers, seeded};

const TRACE: &str = "0af7651916cd43dd8448eb211c80319c";
const TRACE_ID: u128 = 0x0af7_6519_16cd_43dd_8448_eb21_1c80_319c;
const SPAN: &str = "b7ad6b7169203331";
const SPAN_ID: u64 = 0xb7ad_6b71_6920_3331;

fn start_with(settings: &Tracing, fields: &[(&str, &str)]) -> Trace {
    Trace::start(&headers(fields), settings, &mut StdRng::seed_from_u64(1))
}

fn start(fields: &[(&str, &str)]) -> Trace {
    start_with(&settings(), fields)
}

/// The headers that an upstream gets, and the id of the span that they name.
fn forward(settings: &Tracing, fields: &[(&str, &str)]) -> (HeaderList, String) {
    let (trace, mut headers) = (start_with(settings, fields), headers(fields));
    trace.inject(&mut headers);
    (headers, format!("{:016x}", trace.span.span_id))
}

fn sampling(percent: f64) -> Tracing {
    Tracing {
        sample: serde_json::from_value(percent.into()).unwrap(),
        ..settings()
    }
}

/// Replaces `T` by a trace id and `S` by a span id.
fn expand(value: &str) -> String {
    value.replace('T', TRACE).replace('S', SPAN)
}

#[test]
fn valid_headers_continue_the_trace() {
    for (name, value, is_sampled) in [
        ("traceparent", "00-T-S-01", true),
        ("traceparent", "00-T-S-00", false),
        ("traceparent", "00-T-S-fe", false),
        ("traceparent", "cc-T-S-01-a-later-field", true),
        ("b3", "T-S", true),
        ("b3", "T-S-0", false),
        ("b3", "T-S-d", true),
        ("b3", "T-S-0-S", false),
        ("b3", "T-S-S", true),
    ] {
        let span = start(&[(name, &expand(value))]).span;
        let found = (span.trace_id, span.parent_id, span.is_sampled);
        assert_eq!(found, (TRACE_ID, Some(SPAN_ID), is_sampled), "{value}");
    }
}

#[test]
fn invalid_headers_start_a_new_trace_and_are_replaced() {
    let zeros = "0".repeat(16);
    let traceparents = [
        "",
        "ff-T-S-00",
        "0-T-S-00",
        "00-T-S-00-",
        "00-T-S-000",
        "cc-T-S-00x",
        "00-T-S",
        "00-S-S-00",
        "00-T-T-00",
        "00-T-S-+0",
        "00-T-B7AD6B7169203331-00",
        &format!("00-{zeros}{zeros}-S-00"),
        &format!("00-T-{zeros}-00"),
    ];
    let singles = [
        "",
        "x",
        "T",
        "0-S",
        "T-S-",
        "T-S-2",
        "T-S-0-1",
        "T-S-0-S-S",
        "T0-S-0",
        &format!("{zeros}-S-0"),
    ];
    let traceparents = traceparents.iter().map(|value| ("traceparent", value));
    for (name, value) in traceparents.chain(singles.iter().map(|value| ("b3", value))) {
        let fields = [(name, &*expand(value))];
        let span = start(&fields).span;
        let is_new = span.trace_id != TRACE_ID && span.parent_id.is_none();
        assert!(is_new && span.is_sampled, "{name}: {value}");
        let (sent, span_id) = forward(&settings(), &fields);
        assert!(sent.len() == 1 && sent[name].contains(&span_id));
    }
    let valid = expand("00-T-S-01");
    let repeated = start(&[("traceparent", &valid), ("traceparent", &valid)]);
    assert_eq!(repeated.span.parent_id, None);
}

#[test]
fn multiple_b3_headers_are_read_together() {
    let ids = [("x-b3-traceid", TRACE), ("x-b3-spanid", SPAN)];
    for (extra, parent_id, is_sampled) in [
        (("x-b3-sampled", "0"), Some(SPAN_ID), false),
        (("x-b3-sampled", "false"), Some(SPAN_ID), false),
        (("x-b3-flags", "0"), Some(SPAN_ID), true),
        (("x-b3-spanid", "00000000000000ff"), Some(SPAN_ID), true),
        (("x-b3-sampled", "maybe"), None, true),
        (("x-b3-parentspanid", "-"), None, true),
    ] {
        let span = start(&[ids[0], ids[1], extra]).span;
        let found = (span.parent_id, span.is_sampled);
        assert_eq!(found, (parent_id, is_sampled), "{extra:?}");
    }
    assert_ne!(start(&ids[..1]).span.trace_id, TRACE_ID);
}

#[test]
fn w3c_takes_precedence_and_every_format_that_arrived_is_rewritten() {
    let fields = [
        ("b3", "463ac35c9f6413ad-a2fb4a1d1a96d312-d"),
        ("x-b3-flags", "1"),
        ("traceparent", &expand("01-T-S-f2")),
        ("baggage", "a=1"),
    ];
    let (sent, id) = forward(&settings(), &fields);
    let expected = [
        ("baggage", "a=1"),
        ("traceparent", &*format!("00-{TRACE}-{id}-02")),
        ("b3", &format!("{TRACE}-{id}-0-{SPAN}")),
        ("x-b3-traceid", TRACE),
        ("x-b3-spanid", &id),
        ("x-b3-parentspanid", SPAN),
        ("x-b3-sampled", "0"),
    ];
    assert_eq!(sent, headers(&expected));
}

#[test]
fn a_short_trace_id_is_padded_only_for_w3c() {
    let mut settings = settings();
    settings.propagation.w3c = true;
    let (sent, id) = forward(&settings, &[("b3", &expand("S-S-d"))]);
    assert_eq!(sent["b3"], format!("{SPAN}-{id}-d-{SPAN}"));
    let padded = format!("00-0000000000000000{SPAN}-{id}-01");
    assert_eq!(sent["traceparent"], padded);
}

#[test]
fn tracestate_is_kept_only_if_it_and_its_traceparent_are_valid() {
    let is_kept = |parent: &str, states: &[&str]| {
        let parent = expand(parent);
        let mut fields = vec![("traceparent", &*parent)];
        fields.extend(states.iter().map(|state| ("tracestate", *state)));
        let (sent, _) = forward(&settings(), &fields);
        sent.get_all("tracestate").eq(states)
    };
    let members = |count| (0..count).map(|n| format!("k{n}=v,")).collect::<String>();
    assert!(is_kept("00-T-S-01", &["a=1 ,, b@c=x y", "", "d=2"]));
    assert!(is_kept("00-T-S-01", &[&members(32)]));
    assert!(!is_kept("00-T-S", &["a=1"]));
    let long = format!("a={}", "x".repeat(257));
    for state in [
        "a",
        "a=",
        "A=1",
        "@a=1",
        "a=1=2",
        "a=1,a=2",
        "a=é",
        &long,
        &members(33),
    ] {
        assert!(!is_kept("00-T-S-01", &[state]), "{state}");
    }
}

#[test]
fn the_client_decides_on_sampling_unless_that_is_disabled() {
    for (name, value, decision) in [
        ("traceparent", "00-T-S-01", true),
        ("traceparent", "00-T-S-00", false),
        ("b3", "d", true),
        ("b3", "0", false),
        ("x-b3-sampled", "1", true),
    ] {
        let mut settings = sampling(if decision { 0.0 } else { 100.0 });
        let fields = [(name, &*expand(value))];
        assert_eq!(start_with(&settings, &fields).span.is_sampled, decision);
        settings.client_sampling = false;
        let (sent, _) = forward(&settings, &fields);
        let next = Trace::start(&sent, &sampling(50.0), &mut StdRng::seed_from_u64(2));
        assert_eq!(next.span.is_sampled, !decision, "{name}: {value}");
    }
}

#[test]
fn the_configured_share_is_sampled() {
    let rng = &mut StdRng::seed_from_u64(3);
    for (percent, expected) in [(0.0, 0..=0), (2.5, 200..=300), (100.0, 10_000..=10_000)] {
        let (settings, headers) = (sampling(percent), HeaderList::new());
        let traces = (0..10_000).map(|_| Trace::start(&headers, &settings, rng));
        let sampled = traces.filter(|trace| trace.span.is_sampled).count();
        assert!(expected.contains(&sampled), "{sampled} at {percent} %");
    }
}

proptest! {
    #![proptest_config(seeded(256))]

    #[test]
    fn every_format_carries_any_span(
        id in 1..=u128::MAX,
        shift in 0..128_u32,
        span_id in 1..=u64::MAX,
        is_sampled in any::<bool>(),
        format in 0..3,
    ) {
        let trace_id = (id >> shift).max(1);
        let sent = Trace {
            span: SpanContext { trace_id, span_id, parent_id: Some(1), is_sampled },
            formats: Propagation { w3c: format == 0, b3: format == 1, b3_multi: format == 2 },
            ..start(&[])
        };
        let mut headers = HeaderList::new();
        sent.inject(&mut headers);
        let next = Trace::start(&headers, &settings(), &mut StdRng::seed_from_u64(1));
        prop_assert_eq!(next.formats, sent.formats);
        let found = (next.span.trace_id, next.span.parent_id, next.span.is_sampled);
        prop_assert_eq!(found, (trace_id, Some(span_id), is_sampled));
    }
}
