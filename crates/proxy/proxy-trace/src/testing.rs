//! Values that this crate's tests share.

use std::time::{Duration, Instant};

use http::{HeaderName, Version};
use http_head::HeaderList;
use proptest::test_runner::{Config, RngSeed};

use crate::batch::{SpanHead, SpanKind};
use crate::context::SpanContext;
use crate::conventions::{AttemptSpan, Exchange};

pub(crate) fn seeded(cases: u32) -> Config {
    Config {
        cases,
        rng_seed: RngSeed::Fixed(31),
        failure_persistence: None,
        ..Config::default()
    }
}

pub(crate) fn headers(fields: &[(&str, &str)]) -> HeaderList {
    let mut headers = HeaderList::new();
    for (name, value) in fields {
        headers.append(
            name.parse::<HeaderName>().unwrap(),
            http::HeaderValue::from_bytes(value.as_bytes()).unwrap(),
        );
    }
    headers
}

/// A span of 5 ms with the id 2 and the parent 1.
pub(crate) fn head(kind: SpanKind) -> SpanHead {
    let started = Instant::now();
    SpanHead {
        context: SpanContext {
            trace_id: 0x0af7_6519_16cd_43dd_8448_eb21_1c80_319c,
            span_id: 2,
            parent_id: Some(1),
            is_sampled: true,
        },
        kind,
        started,
        ended: started + Duration::from_millis(5),
    }
}

/// A successful `GET http://api.test/users/7`.
pub(crate) fn exchange(headers: &HeaderList) -> Exchange<'_> {
    let head = head(SpanKind::Server);
    Exchange {
        context: head.context,
        started: head.started,
        ended: head.ended,
        method: "GET",
        scheme: "http",
        host: "api.test",
        path: "/users/7",
        query: "",
        headers,
        is_grpc: false,
        version: Some(Version::HTTP_11),
        peer_address: "127.0.0.1",
        peer_port: Some(4000),
        cluster: None,
        status: Some(200),
        grpc_status: None,
        failure: None,
        details: "",
    }
}

pub(crate) fn attempt(exchange: Exchange<'_>) -> AttemptSpan<'_> {
    AttemptSpan {
        exchange,
        resend_count: 0,
        is_mirror: false,
        is_cancelled: false,
    }
}
