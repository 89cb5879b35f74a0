//! The rules for whether to retry a request, and how long to back off.
//!
//! A request is never retried once its response has started, nor by default if it may have had an
//! effect (RFC 9110, 9.2.2). These functions are pure; `retry_state` applies the budget.

use std::time::Duration;

use http::{Method, header};
use proxy_config::compiled::{BackOff, RetryDecision, RetryPolicy};
use rand::{Rng, RngExt as _};

use crate::http::request::trusted_headers::joined_values;
use crate::protocol::message::ResponseHead;

/// How an attempt failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AttemptFailure {
    /// Nothing of the request was sent.
    NotSent,
    /// The upstream refused the request without processing it.
    Refused,
    /// The connection failed, or sent invalid HTTP, before a response head.
    Reset,
    /// The endpoint fell silent, and it is already decided that the request may be sent again.
    Silent,
    /// The per-try timeout expired.
    TimedOut,
    /// The response matches a retry condition.
    RetriableResponse,
    /// The response has a gRPC status that the policy lists. With it the upstream itself declares
    /// that the call can be repeated.
    RetriableGrpcStatus,
}

/// The properties of a request that decide whether it is safe to retry.
#[derive(Debug, Clone, Copy)]
pub(super) struct RetrySafety {
    pub(super) idempotent: bool,
    /// The body can be replayed from its start.
    pub(super) body_buffered: bool,
}

/// Whether `policy` asks for a retry after `failure`, and a retry is safe.
pub(super) fn should_retry(
    policy: &RetryPolicy,
    failure: AttemptFailure,
    request: RetrySafety,
) -> bool {
    let never = policy.times == 0;
    let repeatable = request.idempotent
        || policy.non_idempotent
        || matches!(
            failure,
            AttemptFailure::NotSent | AttemptFailure::Refused | AttemptFailure::RetriableGrpcStatus
        );
    if never || !request.body_buffered || !repeatable {
        return false;
    }
    let when = &policy.when;
    match failure {
        AttemptFailure::RetriableResponse | AttemptFailure::RetriableGrpcStatus => true,
        // As in Envoy, every failure without a response counts as a reset.
        _ if when.reset || when.server_error || when.gateway_error => true,
        AttemptFailure::NotSent => when.connect_failure || when.reset_before_request,
        // A refused request is as good as unsent, so `connect_failure` covers it too.
        AttemptFailure::Refused => when.refused_stream || when.connect_failure,
        AttemptFailure::Reset | AttemptFailure::Silent | AttemptFailure::TimedOut => false,
    }
}

/// The failure that a response amounts to under `policy`, if any.
pub(super) fn classify_response(
    policy: &RetryPolicy,
    response: &ResponseHead,
) -> Option<AttemptFailure> {
    let header = |name: &str| joined_values(&response.headers, name);
    match policy.classify_response(response.status.as_u16(), &header) {
        RetryDecision::NoRetry => None,
        RetryDecision::Retry => Some(AttemptFailure::RetriableResponse),
        RetryDecision::RetryGrpc => Some(AttemptFailure::RetriableGrpcStatus),
    }
}

/// The response's `Retry-After`, if the policy honours it and it is within the policy's limit. As
/// in Envoy, dates are ignored.
pub(super) fn retry_after(policy: &RetryPolicy, response: &ResponseHead) -> Option<Duration> {
    let wait_max = policy.retry_after?;
    let value = response.headers.get(header::RETRY_AFTER)?.to_str().ok()?;
    let wait = Duration::from_secs(value.trim().parse().ok()?);
    (wait <= wait_max).then_some(wait)
}

/// RFC 9110, 9.2.2.
pub(super) fn is_idempotent(method: &Method) -> bool {
    matches!(
        *method,
        Method::GET | Method::HEAD | Method::PUT | Method::DELETE | Method::OPTIONS | Method::TRACE
    )
}

/// The delay before retry number `retry` (from 1). It is uniform below (2^retry − 1) × base, so
/// that requests that failed together do not retry together.
pub(super) fn back_off(policy: BackOff, retry: u32, rng: &mut impl Rng) -> Duration {
    let factor = 2_u32.saturating_pow(retry) - 1;
    let bound = policy.base.saturating_mul(factor).min(policy.max);
    bound.mul_f64(rng.random_range(0.0..1.0))
}

#[cfg(test)]
mod tests {
    use proxy_config::compiled::RetryOn;
    use rand::SeedableRng as _;
    use rand::rngs::SmallRng;

    use super::*;

    const SAFE: RetrySafety = RetrySafety {
        idempotent: true,
        body_buffered: true,
    };

    #[test]
    fn sent_request_is_retried_only_if_idempotent() {
        let post = RetrySafety {
            idempotent: false,
            ..SAFE
        };
        assert!(should_retry(
            &RetryPolicy::BUILT_IN,
            AttemptFailure::NotSent,
            post
        ));
        assert!(!should_retry(
            &RetryPolicy::BUILT_IN,
            AttemptFailure::Reset,
            post
        ));
        assert!(should_retry(
            &RetryPolicy::BUILT_IN,
            AttemptFailure::Reset,
            SAFE
        ));
        let half_read = RetrySafety {
            body_buffered: false,
            ..SAFE
        };
        assert!(!should_retry(
            &RetryPolicy::BUILT_IN,
            AttemptFailure::NotSent,
            half_read
        ));
        let off = RetryPolicy {
            times: 0,
            ..RetryPolicy::BUILT_IN
        };
        assert!(!should_retry(&off, AttemptFailure::NotSent, SAFE));
    }

    #[test]
    fn reset_before_request_covers_only_unsent_requests() {
        let unsent = RetryPolicy {
            when: RetryOn {
                reset_before_request: true,
                ..RetryOn::NONE
            },
            ..RetryPolicy::BUILT_IN
        };
        assert!(should_retry(&unsent, AttemptFailure::NotSent, SAFE));
        for sent in [
            AttemptFailure::Refused,
            AttemptFailure::Reset,
            AttemptFailure::TimedOut,
        ] {
            assert!(!should_retry(&unsent, sent, SAFE), "{sent:?}");
        }
    }

    #[test]
    fn non_idempotent_request_is_retried_only_if_configured() {
        let post = RetrySafety {
            idempotent: false,
            ..SAFE
        };
        let any = RetryPolicy {
            when: RetryOn {
                server_error: true,
                ..RetryOn::NONE
            },
            ..RetryPolicy::BUILT_IN
        };
        let non_idempotent = RetryPolicy {
            non_idempotent: true,
            ..any.clone()
        };
        let refused = RetryPolicy {
            when: RetryOn {
                refused_stream: true,
                ..RetryOn::NONE
            },
            ..RetryPolicy::BUILT_IN
        };
        let gateway = RetryPolicy {
            when: RetryOn {
                gateway_error: true,
                ..RetryOn::NONE
            },
            ..RetryPolicy::BUILT_IN
        };
        // The client would get a 502 or 503 for each of them.
        for failure in [
            AttemptFailure::NotSent,
            AttemptFailure::Reset,
            AttemptFailure::TimedOut,
        ] {
            assert!(should_retry(&gateway, failure, SAFE), "{failure:?}");
        }
        assert!(should_retry(&refused, AttemptFailure::Refused, post));
        assert!(!should_retry(&refused, AttemptFailure::NotSent, SAFE));
        for failure in [
            AttemptFailure::Reset,
            AttemptFailure::TimedOut,
            AttemptFailure::RetriableResponse,
        ] {
            assert!(should_retry(&any, failure, SAFE) && !should_retry(&any, failure, post));
            assert!(should_retry(&non_idempotent, failure, post));
        }
        assert!(should_retry(
            &any,
            AttemptFailure::RetriableGrpcStatus,
            post
        ));
    }

    #[test]
    fn reset_covers_every_failure_without_a_response() {
        let reset = RetryPolicy {
            when: RetryOn {
                reset: true,
                ..RetryOn::NONE
            },
            ..RetryPolicy::BUILT_IN
        };
        let post = RetrySafety {
            idempotent: false,
            ..SAFE
        };
        for (failure, had_no_effect) in [
            (AttemptFailure::NotSent, true),
            (AttemptFailure::Refused, true),
            (AttemptFailure::Reset, false),
            (AttemptFailure::TimedOut, false),
        ] {
            assert!(should_retry(&reset, failure, SAFE), "{failure:?}");
            let repeated = should_retry(&reset, failure, post);
            assert_eq!(repeated, had_no_effect, "{failure:?}");
        }
    }

    #[test]
    fn retry_after_is_honoured_up_to_the_limit() {
        let policy = |seconds: Option<u64>| RetryPolicy {
            retry_after: seconds.map(Duration::from_secs),
            ..RetryPolicy::BUILT_IN
        };
        for (longest, value, wait) in [
            (Some(10), "3", Some(3)),
            (Some(10), " 10 ", Some(10)),
            (Some(10), "11", None),
            (Some(10), "-1", None),
            (Some(10), "Wed, 21 Oct 2015 07:28:00 GMT", None),
            (None, "3", None),
        ] {
            let mut response = ResponseHead::default();
            let headers = &mut response.headers;
            headers.insert(
                header::RETRY_AFTER,
                value.parse::<http::HeaderValue>().unwrap(),
            );
            let found = retry_after(&policy(longest), &response);
            assert_eq!(found, wait.map(Duration::from_secs), "{value}");
        }
    }

    #[test]
    fn back_off_grows_to_its_cap_and_is_jittered() {
        let mut rng = SmallRng::seed_from_u64(7);
        let mut longest = |retry| {
            (0..200)
                .map(|_| back_off(BackOff::BUILT_IN, retry, &mut rng))
                .max()
                .unwrap()
        };
        for (retry, bound) in [(1, 25), (2, 75), (3, 175), (4, 250), (40, 250)] {
            let bound = Duration::from_millis(bound);
            let longest = longest(retry);
            assert!(
                longest < bound && longest > bound / 2,
                "{retry}: {longest:?}"
            );
        }
    }
}
