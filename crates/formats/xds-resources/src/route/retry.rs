//! Timeouts and retries.
//!
//! Envoy never retries a request that Skein would not. It may retry fewer, because its policy cannot
//! have other conditions for idempotent requests than for the rest.

use std::time::Duration;

use proxy_config::compiled::{PolicySource, RetryPolicy, RouteLimits};
use serde_json::{Value, json};

use crate::context::Refusal;
use crate::json::{duration, extension, merged};
use crate::matching::{header_matcher, method_matcher};

/// RFC 9110, 9.2.2.
const IDEMPOTENT_METHODS: [&str; 6] = ["GET", "HEAD", "OPTIONS", "PUT", "DELETE", "TRACE"];

/// The conditions under which the upstream has not processed the request.
const UNPROCESSED: [&str; 3] = ["connect-failure", "refused-stream", "reset-before-request"];

/// The conditions that are gRPC statuses.
pub(crate) const GRPC_CONDITIONS: [&str; 5] = [
    "cancelled",
    "deadline-exceeded",
    "resource-exhausted",
    "internal",
    "unavailable",
];

/// The timeout and retry fields of a `RouteAction`.
pub(super) fn fields(limits: &RouteLimits, policy: &RetryPolicy) -> Result<Value, Refusal> {
    let RouteLimits {
        timeout,
        timeout_ends_at_head,
        idle_timeout,
        max_stream_duration,
        grpc_timeout_max,
        body: _,
        enforces_body: _,
        buffering: _,
    } = *limits;
    // Only an attempt's timeout ends at the response head in Envoy.
    let (timeout, head_timeout) = match timeout_ends_at_head {
        true => (None, timeout),
        false => (timeout, None),
    };
    let per_try = policy.per_try_timeout.or(head_timeout);
    // Envoy ignores `timeout` on a route that has this field.
    let stream = (max_stream_duration.is_some() || grpc_timeout_max.is_some()).then(|| {
        json!({
            "max_stream_duration": max_stream_duration.into_iter().chain(timeout).min().map(duration),
            "grpc_timeout_header_max": grpc_timeout_max.map(duration),
        })
    });
    let retry = match policy.times {
        0 => per_try.map(|_| json!({})),
        _ => Some(retries(policy)?),
    };
    Ok(json!({
        "timeout": duration(timeout.unwrap_or(Duration::ZERO)),
        "idle_timeout": idle_timeout.map(duration),
        "max_stream_duration": stream,
        "retry_policy": retry.map(|it| merged(it, json!({"per_try_timeout": per_try.map(duration)}))),
        "hedge_policy": policy.hedge.then(|| json!({"hedge_on_per_try_timeout": true})),
    }))
}

fn retries(policy: &RetryPolicy) -> Result<Value, Refusal> {
    let RetryPolicy {
        when,
        times,
        per_try_timeout: _,
        responses,
        back_off,
        retry_after,
        non_idempotent,
        hedge,
        source,
    } = policy;
    let (statuses, headers) = match responses {
        Some(it) => (&*it.status_codes, &*it.headers),
        None => Default::default(),
    };
    let mut conditions: Vec<_> = when.names().collect();
    conditions.extend((!statuses.is_empty()).then_some("retriable-status-codes"));
    conditions.extend((!headers.is_empty()).then_some("retriable-headers"));
    let is_for_any_method = |it: &&str| UNPROCESSED.contains(it) || GRPC_CONDITIONS.contains(it);
    // gRPC calls are POSTs, and the built-in policy is mostly about failed connections.
    let prefers_any_method = *source == PolicySource::BuiltIn
        || conditions.iter().any(|it| GRPC_CONDITIONS.contains(it));
    if !non_idempotent && !hedge && prefers_any_method {
        conditions.retain(is_for_any_method);
        if when.reset || when.server_error {
            conditions.retain(|it| !UNPROCESSED.contains(it));
            conditions.extend(UNPROCESSED);
        }
    }
    let is_restricted = !non_idempotent && (*hedge || !conditions.iter().all(is_for_any_method));
    let headers: Result<Vec<_>, _> = headers.iter().map(header_matcher).collect();
    let other_host = extension(
        "envoy.retry_host_predicates.previous_hosts",
        "retry.host.previous_hosts.v3.PreviousHostsPredicate",
        json!({}),
    );
    let interval = |time: Duration| duration(time.max(Duration::from_millis(1)));
    Ok(json!({
        "retry_on": conditions.join(","),
        "num_retries": times,
        "retriable_status_codes": statuses,
        "retriable_headers": headers?,
        "retriable_request_headers": is_restricted.then(|| [method_matcher(&IDEMPOTENT_METHODS)]),
        "retry_back_off": {
            "base_interval": interval(back_off.base),
            "max_interval": interval(back_off.max),
        },
        "rate_limited_retry_back_off": retry_after.map(|max| json!({
            "reset_headers": [{"name": "retry-after", "format": "SECONDS"}],
            "max_interval": interval(max),
        })),
        "retry_host_predicate": [other_host],
        "host_selection_retry_max_attempts": 3,
    }))
}
