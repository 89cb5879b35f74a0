//! Validation of a cluster's own fields. Nested policies validate themselves.

use std::ops::RangeInclusive;

use super::ClusterSpec;
use crate::kind::cluster::endpoint::EndpointSpec;
use crate::policy::balance::Balance;
use crate::policy::limits::DEFAULT_LIMIT;
use crate::policy::upstream_http::UpstreamHttp;
use crate::validation::Validator;

/// The upper bound of `max_response_headers`. A header map holds about 24,000 names.
const RESPONSE_HEADERS_MAX: u32 = 10_000;
const RING_SIZE_MAX: u32 = 1 << 20;
/// A Maglev table already balances poorly with this many endpoints.
const MAGLEV_ENDPOINTS_MAX: usize = 10_000;
/// The minimum is Envoy's. Above the maximum, the bound has no effect.
const HASH_BALANCE_FACTORS: RangeInclusive<u32> = 100..=10_000;
const OVERPROVISIONING_FACTORS: RangeInclusive<u32> = 100..=1000;

pub(super) fn validate_cluster(spec: &ClusterSpec, at: Validator<'_>) {
    // The fields bound to `_` are unconstrained, or checked by the functions below.
    let ClusterSpec {
        ref endpoints,
        dns_family: _,
        service: _,
        http: _,
        http2: _,
        preserve_header_case: _,
        forward_expect: _,
        max_response_head_size: _,
        max_response_headers: _,
        balance,
        ref probe,
        ref tls,
        proxy_protocol: _,
        ref limits,
        connect_timeout,
        idle_timeout,
        ref connections,
        panic_threshold,
        minimum_ring_size: _,
        hash_balance_factor: _,
        ref slow_start,
        ref outlier,
        ref subsets,
        prefer_zone: _,
        overprovisioning_factor: _,
        ref headers,
        ref edge_namespaces,
        withdrawn_namespaces: _,
    } = *spec;
    at.field("edge_namespaces").unique(edge_namespaces);
    EndpointSpec::validate_all(endpoints, at.field("endpoints"));
    if let Some(probe) = probe {
        probe.validate(at.field("probe"));
        at.field("probe").field("port").reject_if(
            probe.port.is_some() && spec.has_unix_socket(),
            "a Unix socket has no port; remove this field, or that endpoint",
        );
        at.field("panic_threshold").reject_if(
            probe.fail_closed && panic_threshold.is_some_and(|percent| percent > 0),
            "`probe.fail_closed` disables panic mode; remove one of the two",
        );
    }
    validate_http(spec, at);
    limits.validate(at.field("limits"));
    at.field("connect_timeout").nonzero_time(connect_timeout);
    at.field("idle_timeout").nonzero_time(idle_timeout);
    at.field("panic_threshold").percent(panic_threshold);
    headers.validate(at.field("headers"));
    validate_balancing(spec, at);
    if let Some(slow_start) = slow_start {
        slow_start.validate(balance, at.field("slow_start"));
    }
    connections.validate(spec.http(), at.field("connections"));
    if let Some(subsets) = subsets {
        let labels: Vec<_> = endpoints.iter().filter_map(EndpointSpec::labels).collect();
        subsets.validate(&labels, balance, at.field("subsets"));
    }
    if let Some(outlier) = outlier {
        outlier.validate(at.field("outlier"));
    }
    if let Some(tls) = tls {
        tls.validate(spec.http(), spec.has_unix_socket(), at.field("tls"));
    }
}

fn validate_http(spec: &ClusterSpec, at: Validator<'_>) {
    spec.http2.validate(at.field("http2"));
    at.field("http2").reject_if(
        spec.http2 != Default::default() && spec.http() == UpstreamHttp::H1,
        "the cluster uses HTTP/1.1; add `http: h2` or `http: auto`, or remove it",
    );
    let (limits, _) = spec.limits.compile(DEFAULT_LIMIT);
    at.field("limits").field("requests").warn_if(
        spec.http() == UpstreamHttp::H1
            && spec
                .limits
                .requests
                .is_some_and(|it| it != limits.connections),
        "does not limit HTTP/1.1 requests; set `limits.connections` instead",
    );
    at.field("max_response_head_size")
        .head_size(spec.max_response_head_size);
    at.field("max_response_headers")
        .in_range(spec.max_response_headers, 1..=RESPONSE_HEADERS_MAX);
    at.field("preserve_header_case").reject_if(
        spec.preserve_header_case && spec.http() == UpstreamHttp::H2,
        "HTTP/2 has lower-case header names only; remove it, or use `http: h1`",
    );
    at.field("proxy_protocol").reject_if(
        spec.proxy_protocol.is_some() && spec.http() != UpstreamHttp::H1,
        "an HTTP/2 connection carries requests of many clients, but the header names only one; use \
         `http: h1`",
    );
    at.field("http").reject_if(
        spec.http() == UpstreamHttp::Auto && spec.tls.is_none(),
        "`auto` negotiates the version in the TLS handshake; add `tls`, or use h1 or h2",
    );
}

fn validate_balancing(spec: &ClusterSpec, at: Validator<'_>) {
    let balance = spec.balance;
    let at_ring_size = at.field("minimum_ring_size");
    at_ring_size.reject_if(
        spec.minimum_ring_size.is_some() && balance != Balance::RingHash,
        "applies only to `balance: ring_hash`; remove it",
    );
    at_ring_size.in_range(spec.minimum_ring_size, 1..=RING_SIZE_MAX);
    let at_factor = at.field("hash_balance_factor");
    at_factor.reject_if(
        spec.hash_balance_factor.is_some() && !balance.is_hashing(),
        "applies only to ring_hash, maglev and ip_hash; remove it, or use one of these",
    );
    at_factor.in_range(spec.hash_balance_factor, HASH_BALANCE_FACTORS);
    let uses_maglev = matches!(balance, Balance::Maglev | Balance::IpHash);
    at.field("balance").reject_if(
        uses_maglev && spec.endpoints.len() > MAGLEV_ENDPOINTS_MAX,
        format_args!(
            "`{}` supports at most {MAGLEV_ENDPOINTS_MAX} endpoints; use ring_hash, or fewer \
             endpoints",
            balance.as_str()
        ),
    );
    at.field("overprovisioning_factor")
        .in_range(spec.overprovisioning_factor, OVERPROVISIONING_FACTORS);
}
