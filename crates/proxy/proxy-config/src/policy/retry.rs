//! Retries and hedging: the `retry` field of routes and of Defaults.

pub(crate) mod compiled;

use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::matching::spec::HeaderSpec;
use crate::validation::Validator;
use crate::value::units::Time;
use crate::value::{default_one, is_default, is_one};
use compiled::{BackOff, PolicySource, RetriableResponses, RetryOn, RetryPolicy};

const RETRIES_MAX: u32 = 10;
/// The maximum number of entries in `status_codes`, and in `headers`.
const LISTED_MAX: usize = 32;
/// The default maximum backoff as a multiple of the base, as in Envoy.
const BACK_OFF_FACTOR: u32 = 10;

/// A retry policy. A request is retried only if that is safe: nothing of it was sent, or its method is
/// idempotent and its body fits the route's `buffering`. `non_idempotent` and the gRPC conditions allow
/// other methods. Retries need the cluster's budget, except to leave an endpoint that is silent, has
/// received nothing, or resets the request after its removal.
///
/// An endpoint may close an idle connection just as a request is sent on it. An idempotent request
/// is then resent once, regardless of `when` and the budget, unless `times` is 0. This does not
/// count as a retry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RetrySpec {
    /// The retry conditions, with Envoy's names. Required unless `times` is 0.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub when: Vec<RetryCondition>,
    /// The number of retries after the first attempt, 0 to 10.
    ///
    /// Default: `1`.
    #[serde(default = "default_one", skip_serializing_if = "is_one")]
    pub times: u32,
    /// The timeout of each attempt. The route's `timeout` applies in addition.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub per_try_timeout: Option<Time>,
    /// For `retriable-status-codes`: the statuses to retry.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub status_codes: Vec<u16>,
    /// For `retriable-headers`: a response is retried if it matches any of these.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub headers: Vec<HeaderSpec>,
    /// The delay before a retry.
    ///
    /// Default: `{}`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub back_off: BackOffSpec,
    /// Waits for the number of seconds in a retried response's `retry-after` header, if that is at
    /// most this long.
    ///
    /// Default: the header is ignored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry_after: Option<Time>,
    /// Also retries requests with a non-idempotent method, such as POST, although the first attempt
    /// may have taken effect.
    ///
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub non_idempotent: bool,
    /// When `per_try_timeout` expires, keeps the attempt running and starts another on a different
    /// endpoint. The first good response wins and the other attempt is cancelled. At most two run
    /// at a time; when one fails, the next may replace it. Requests that cannot be resent are not
    /// hedged, nor are upgrades, requests that expect 100 Continue, and requests whose body is
    /// too large for `buffering` or streams for longer than `per_try_timeout`. Their single attempt
    /// runs until the route's `timeout`.
    ///
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub hedge: bool,
}

/// Exponential backoff with jitter. The delay before retry n is random between 0 and (2^n - 1)
/// times `base`, and at most `max`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct BackOffSpec {
    /// The base delay.
    ///
    /// Default: `25ms`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub base: Option<Time>,
    /// The maximum delay.
    ///
    /// Default: 10 times `base`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max: Option<Time>,
}

/// A condition for a retry.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
pub enum RetryCondition {
    /// The connection could not be established.
    #[serde(rename = "connect-failure")]
    ConnectFailure,
    /// The upstream refused the stream without processing it (HTTP/2 REFUSED_STREAM).
    #[serde(rename = "refused-stream")]
    RefusedStream,
    /// The attempt ended without a response head: the upstream closed or reset the connection, was
    /// unreachable or refused the stream, or `per_try_timeout` expired.
    #[serde(rename = "reset")]
    Reset,
    /// Like `reset`, but only if nothing of the request was sent. Unlike `connect-failure`, it does
    /// not cover a refused stream (`refused-stream`).
    #[serde(rename = "reset-before-request")]
    ResetBeforeRequest,
    /// Any 5xx response, or no response.
    #[serde(rename = "5xx")]
    ServerError,
    /// A 502, 503 or 504 response, or no response.
    #[serde(rename = "gateway-error")]
    GatewayError,
    /// A 409 response.
    #[serde(rename = "retriable-4xx")]
    Retriable4xx,
    /// A response with one of `status_codes`.
    #[serde(rename = "retriable-status-codes")]
    RetriableStatusCodes,
    /// A response that matches one of `headers`.
    #[serde(rename = "retriable-headers")]
    RetriableHeaders,
    /// A response with `x-envoy-ratelimited`. Without this condition, such a response is never
    /// retried, even if it meets another.
    #[serde(rename = "envoy-ratelimited")]
    RateLimited,
    /// gRPC status 1. All gRPC conditions retry calls although their method is POST. Only a status
    /// in the response head counts (a trailers-only response). A status in the trailers arrives
    /// after the client has the head, and is forwarded.
    #[serde(rename = "cancelled")]
    Cancelled,
    /// gRPC status 4.
    #[serde(rename = "deadline-exceeded")]
    DeadlineExceeded,
    /// gRPC status 8.
    #[serde(rename = "resource-exhausted")]
    ResourceExhausted,
    /// gRPC status 13.
    #[serde(rename = "internal")]
    Internal,
    /// gRPC status 14.
    #[serde(rename = "unavailable")]
    Unavailable,
}

impl RetrySpec {
    pub(crate) fn validate(&self, at: Validator<'_>) {
        let Self {
            when,
            times,
            per_try_timeout,
            status_codes,
            headers,
            back_off,
            retry_after,
            non_idempotent,
            hedge,
        } = self;
        at.field("when").reject_if(
            *times > 0 && when.is_empty(),
            "no retry condition; add one such as connect-failure, or set `times: 0` to disable \
             retries",
        );
        let has_options =
            !when.is_empty() || !is_default(back_off) || retry_after.is_some() || *non_idempotent;
        at.field("times").warn_if(
            *times == 0 && has_options,
            "0 disables retries, so only `per_try_timeout` has an effect; raise it, or remove the \
             other options",
        );
        at.field("times").in_range(Some(*times), 0..=RETRIES_MAX);
        at.field("per_try_timeout").nonzero_time(*per_try_timeout);
        let on_timeout = [
            RetryCondition::Reset,
            RetryCondition::ServerError,
            RetryCondition::GatewayError,
        ];
        let can_hedge = *times > 0
            && per_try_timeout.is_some()
            && when.iter().any(|condition| on_timeout.contains(condition));
        at.field("hedge").reject_if(
            *hedge && !can_hedge,
            "no second attempt would start; set `per_try_timeout`, `times` above 0, and reset, 5xx \
             or gateway-error in `when`",
        );
        let is_enabled = when.contains(&RetryCondition::RetriableStatusCodes);
        validate_list(
            "retriable-status-codes",
            is_enabled,
            status_codes.len(),
            at.field("status_codes"),
        );
        let is_enabled = when.contains(&RetryCondition::RetriableHeaders);
        validate_list(
            "retriable-headers",
            is_enabled,
            headers.len(),
            at.field("headers"),
        );
        for (index, status) in status_codes.iter().enumerate() {
            at.field("status_codes")
                .item(index)
                .response_status(Some(*status));
        }
        for (index, header) in headers.iter().enumerate() {
            header.validate(at.field("headers").item(index));
        }
        back_off.validate(at.field("back_off"));
        at.field("retry_after").nonzero_time(*retry_after);
    }

    pub(crate) fn compile(&self, source: PolicySource) -> RetryPolicy {
        let Self {
            when,
            times,
            per_try_timeout,
            status_codes,
            headers,
            back_off,
            retry_after,
            non_idempotent,
            hedge,
        } = self;
        let has_listed = !status_codes.is_empty() || !headers.is_empty();
        RetryPolicy {
            when: compile_conditions(when),
            times: *times,
            per_try_timeout: per_try_timeout.map(|time| time.0),
            responses: has_listed.then(|| {
                Arc::new(RetriableResponses {
                    status_codes: status_codes.as_slice().into(),
                    headers: headers.iter().map(HeaderSpec::compile).collect(),
                })
            }),
            back_off: back_off.compile(),
            retry_after: retry_after.map(|time| time.0),
            non_idempotent: *non_idempotent,
            hedge: *hedge,
            source,
        }
    }
}

/// A condition and the list that it refers to must be set together.
fn validate_list(condition: &str, is_enabled: bool, count: usize, at: Validator<'_>) {
    at.reject_if(
        is_enabled && count == 0,
        format_args!("required by `{condition}`; list at least one"),
    );
    at.reject_if(
        !is_enabled && count > 0,
        format_args!("has no effect; add `{condition}` to `when`, or remove this field"),
    );
    at.max_entries(count, LISTED_MAX, "remove some");
}

fn compile_conditions(conditions: &[RetryCondition]) -> RetryOn {
    let mut on = RetryOn::NONE;
    for condition in conditions {
        match condition {
            RetryCondition::ConnectFailure => on.connect_failure = true,
            RetryCondition::RefusedStream => on.refused_stream = true,
            RetryCondition::Reset => on.reset = true,
            RetryCondition::ResetBeforeRequest => on.reset_before_request = true,
            RetryCondition::ServerError => on.server_error = true,
            RetryCondition::GatewayError => on.gateway_error = true,
            RetryCondition::Retriable4xx => on.retriable_4xx = true,
            RetryCondition::RateLimited => on.rate_limited = true,
            // These take effect through their lists.
            RetryCondition::RetriableStatusCodes | RetryCondition::RetriableHeaders => {}
            RetryCondition::Cancelled => on.grpc = on.grpc.with(1, true),
            RetryCondition::DeadlineExceeded => on.grpc = on.grpc.with(4, true),
            RetryCondition::ResourceExhausted => on.grpc = on.grpc.with(8, true),
            RetryCondition::Internal => on.grpc = on.grpc.with(13, true),
            RetryCondition::Unavailable => on.grpc = on.grpc.with(14, true),
        }
    }
    on
}

impl BackOffSpec {
    fn validate(&self, at: Validator<'_>) {
        let Self { base, max } = *self;
        at.field("base").nonzero_time(base);
        let base = base.map_or(BackOff::BUILT_IN.base, |time| time.0);
        at.field("max").reject_if(
            max.is_some_and(|max| max.0 < base),
            "shorter than `base`; set at least `base`, which defaults to 25ms",
        );
    }

    fn compile(&self) -> BackOff {
        let Self { base, max } = *self;
        let base = base.map_or(BackOff::BUILT_IN.base, |time| time.0);
        let max = max.map_or(base * BACK_OFF_FACTOR, |time| time.0);
        BackOff { base, max }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::retry::compiled::RetryDecision;

    fn on(keyword: &str) -> RetryPolicy {
        let spec = serde_json::from_str(&format!(r#"{{"when":["{keyword}"]}}"#)).unwrap();
        RetrySpec::compile(&spec, PolicySource::Route)
    }

    #[test]
    fn each_keyword_enables_one_condition() {
        type Condition = fn(&mut RetryOn) -> &mut bool;
        let conditions: [(_, Condition); 8] = [
            ("connect-failure", |when| &mut when.connect_failure),
            ("refused-stream", |when| &mut when.refused_stream),
            ("reset", |when| &mut when.reset),
            ("reset-before-request", |when| {
                &mut when.reset_before_request
            }),
            ("5xx", |when| &mut when.server_error),
            ("gateway-error", |when| &mut when.gateway_error),
            ("retriable-4xx", |when| &mut when.retriable_4xx),
            ("envoy-ratelimited", |when| &mut when.rate_limited),
        ];
        for (keyword, condition) in conditions {
            let mut expected = RetryOn::NONE;
            *condition(&mut expected) = true;
            assert_eq!(on(keyword).when, expected, "{keyword}");
        }
    }

    #[test]
    fn grpc_keywords_map_to_their_statuses() {
        for (keyword, status) in [
            ("cancelled", 1),
            ("deadline-exceeded", 4),
            ("resource-exhausted", 8),
            ("internal", 13),
            ("unavailable", 14),
        ] {
            let policy = on(keyword);
            let is_retried = |code: &i32| {
                let header = |name: &str| (name == "grpc-status").then(|| code.to_string().into());
                policy.classify_response(200, &header) == RetryDecision::RetryGrpc
            };
            let found: Vec<i32> = (0..17).filter(is_retried).collect();
            assert_eq!(found, [status], "{keyword}");
        }
    }
}
