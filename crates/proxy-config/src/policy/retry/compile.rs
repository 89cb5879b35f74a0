//! A retry policy as written to the one that is followed.

use std::sync::Arc;

use crate::compiled::{
    BackOff, GrpcStatuses, PolicySource, RetriableResponses, RetryOn, RetryPolicy,
};
use crate::matching::compile;
use crate::resource::{BackOffSpec, RetryCondition, RetrySpec};

/// Envoy's.
const BACK_OFF_FACTOR: u32 = 10;

pub(crate) fn retry(spec: &RetrySpec, given_by: PolicySource) -> RetryPolicy {
    let has = |word| spec.when.contains(&word);
    let grpc = GrpcStatuses::default()
        .with(1, has(RetryCondition::Cancelled))
        .with(4, has(RetryCondition::DeadlineExceeded))
        .with(8, has(RetryCondition::ResourceExhausted))
        .with(13, has(RetryCondition::Internal))
        .with(14, has(RetryCondition::Unavailable));
    RetryPolicy {
        when: RetryOn {
            connect_failure: has(RetryCondition::ConnectFailure),
            refused_stream: has(RetryCondition::RefusedStream),
            reset: has(RetryCondition::Reset),
            reset_before_request: has(RetryCondition::ResetBeforeRequest),
            server_error: has(RetryCondition::ServerError),
            gateway_error: has(RetryCondition::GatewayError),
            retriable_4xx: has(RetryCondition::Retriable4xx),
            rate_limited: has(RetryCondition::RateLimited),
            grpc,
        },
        times: spec.times,
        per_try_timeout: spec.per_try_timeout.map(|time| time.0),
        responses: answers(spec),
        back_off: back_off(&spec.back_off),
        retry_after: spec.retry_after.map(|time| time.0),
        non_idempotent: spec.non_idempotent,
        hedge: spec.hedge,
        source: given_by,
    }
}

/// They are given where their conditions are.
fn answers(spec: &RetrySpec) -> Option<Arc<RetriableResponses>> {
    let any = !spec.status_codes.is_empty() || !spec.headers.is_empty();
    any.then(|| {
        Arc::new(RetriableResponses {
            status_codes: spec.status_codes.as_slice().into(),
            headers: spec.headers.iter().map(compile::header).collect(),
        })
    })
}

fn back_off(spec: &BackOffSpec) -> BackOff {
    let base = spec.base.map_or(BackOff::BUILT_IN.base, |time| time.0);
    let max = spec.max.map_or(base * BACK_OFF_FACTOR, |time| time.0);
    BackOff { base, max }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compiled::RetryDecision;

    fn on(word: &str) -> RetryPolicy {
        let spec = serde_json::from_str(&format!(r#"{{"when":["{word}"]}}"#)).unwrap();
        retry(&spec, PolicySource::Route)
    }

    #[test]
    fn each_word_is_one_condition() {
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
        for (word, condition) in conditions {
            let mut alone = RetryOn::NONE;
            *condition(&mut alone) = true;
            assert_eq!(on(word).when, alone, "{word}");
        }
    }

    #[test]
    fn words_of_grpc_are_its_statuses() {
        for (word, status) in [
            ("cancelled", 1),
            ("deadline-exceeded", 4),
            ("resource-exhausted", 8),
            ("internal", 13),
            ("unavailable", 14),
        ] {
            let policy = on(word);
            let meant = |code: &i32| {
                let header = |name: &str| (name == "grpc-status").then(|| code.to_string().into());
                policy.classify_response(200, &header) == RetryDecision::RetryGrpc
            };
            let found: Vec<i32> = (0..17).filter(meant).collect();
            assert_eq!(found, [status], "{word}");
        }
    }
}
