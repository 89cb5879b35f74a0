//! Whether a request is tried again, and after how long.
//!
//! Owns the rule: never once a response has begun, never a request that may have had an effect
//! (RFC 9110, 9.2.2), never beyond the budget. Pure; the budget's numbers are `upstream::limits`'.

use std::time::Duration;

use http::{Method, header};
use proxy_config::compiled::{BackOff, RetryDecision, RetryPolicy};
use rand::{Rng, RngExt as _};

use crate::http::request::trusted_headers::joined_values;
use crate::protocol::http1::ResponseHead;

/// How a try failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AttemptFailure {
    /// Nothing of the request was sent.
    NotSent,
    /// The upstream refused it before it looked at it.
    Refused,
    /// The connection broke, or what came was no HTTP, before a response head.
    Reset,
    /// The try's own time was over.
    TimedOut,
    /// The upstream's answer fulfils a condition.
    RetriableResponse,
    /// The upstream's answer to a gRPC call does, by a status that the config names: it says itself
    /// that the call may be made again.
    RetriableGrpcStatus,
}

/// What of a request matters for trying again.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RetrySafety {
    /// Sending it twice is as good as once.
    pub(crate) idempotent: bool,
    /// Its body can be sent from the start again.
    pub(crate) body_buffered: bool,
}

/// Whether `policy` wants another try after `failure`, and it is safe.
pub(crate) fn should_retry(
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
        // No answer came, by whatever end of the try: to Envoy, too, each of them is a reset.
        _ if when.reset || when.server_error || when.gateway_error => true,
        AttemptFailure::NotSent => when.connect_failure || when.reset_before_request,
        // As good as never sent, so what is asked for that holds here too.
        AttemptFailure::Refused => when.refused_stream || when.connect_failure,
        AttemptFailure::Reset | AttemptFailure::TimedOut => false,
    }
}

/// What an answer fails by, if it does.
pub(crate) fn classify_response(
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

/// How long an answer asks to wait, if the policy wants to know and finds it bearable. A date is
/// not understood, as in Envoy.
pub(crate) fn retry_after(policy: &RetryPolicy, response: &ResponseHead) -> Option<Duration> {
    let wait_max = policy.retry_after?;
    let value = response.headers.get(header::RETRY_AFTER)?.to_str().ok()?;
    let wait = Duration::from_secs(value.trim().parse().ok()?);
    (wait <= wait_max).then_some(wait)
}

/// RFC 9110, 9.2.2.
pub(crate) fn is_idempotent(method: &Method) -> bool {
    matches!(
        *method,
        Method::GET | Method::HEAD | Method::PUT | Method::DELETE | Method::OPTIONS | Method::TRACE
    )
}

/// The pause before retry number `retry` (from 1): uniform below (2^retry − 1) × base, so that
/// those who failed together do not return together.
pub(crate) fn back_off(policy: BackOff, retry: u32, rng: &mut impl Rng) -> Duration {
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
    fn what_was_sent_is_only_repeated_if_it_is_idempotent() {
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
    fn what_was_reset_before_it_was_sent_can_be_asked_for_alone() {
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
    fn what_may_have_had_its_effect_is_repeated_only_if_the_config_says_so() {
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
    fn a_reset_is_whatever_ends_a_try_without_an_answer() {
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
    fn an_answer_s_wish_to_wait_is_heard_within_bounds() {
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
            headers.insert(header::RETRY_AFTER, value.parse().unwrap());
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
