//! The compiled retry policy, and how it classifies responses.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::matching::value::HeaderCondition;

/// A compiled retry policy. The caller decides whether a retry is safe, and counts the attempts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RetryPolicy {
    /// The conditions.
    pub when: RetryOn,
    /// The number of retries after the first attempt; 0 disables retries.
    pub times: u32,
    /// The timeout for each attempt's response head; with `None`, only the route's timeout applies.
    pub per_try_timeout: Option<Duration>,
    /// The statuses and headers for `retriable-status-codes` and `retriable-headers`, if either is
    /// set.
    pub responses: Option<Arc<RetriableResponses>>,
    /// The delay before a retry.
    pub back_off: BackOff,
    /// The longest `retry-after` that is honored; `None` ignores the header.
    pub retry_after: Option<Duration>,
    /// Whether non-idempotent requests are retried.
    pub non_idempotent: bool,
    /// Whether an attempt that times out keeps running beside the next one.
    pub hedge: bool,
    /// Where the policy was configured.
    pub source: PolicySource,
}

/// The explicitly listed responses that are retried.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RetriableResponses {
    /// For `retriable-status-codes`.
    pub status_codes: Box<[u16]>,
    /// For `retriable-headers`; any one of them must match.
    pub headers: Box<[HeaderCondition]>,
}

/// The bounds of the delay before a retry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BackOff {
    /// The upper bound of the first delay.
    pub base: Duration,
    /// The upper bound of every delay.
    pub max: Duration,
}

impl BackOff {
    /// Envoy's defaults.
    pub const BUILT_IN: Self = Self {
        base: Duration::from_millis(25),
        max: Duration::from_millis(250),
    };

    /// A backoff whose upper bound does not grow.
    pub const fn constant(bound: Duration) -> Self {
        Self {
            base: bound,
            max: bound,
        }
    }
}

impl RetryPolicy {
    /// The default policy, which retries only what is always safe: requests that were never sent,
    /// and idempotent requests whose connection broke before a response.
    pub const BUILT_IN: Self = Self {
        when: RetryOn {
            connect_failure: true,
            reset: true,
            ..RetryOn::NONE
        },
        times: 2,
        per_try_timeout: None,
        responses: None,
        back_off: BackOff::BUILT_IN,
        retry_after: None,
        non_idempotent: false,
        hedge: false,
        source: PolicySource::BuiltIn,
    };

    /// Decides whether a response meets a retry condition. `header` looks up a response header.
    pub fn classify_response<'a>(
        &self,
        status: u16,
        header: &dyn Fn(&str) -> Option<Cow<'a, str>>,
    ) -> RetryDecision {
        let when = &self.when;
        let by_status = (when.server_error && status >= 500)
            || (when.gateway_error && matches!(status, 502..=504))
            || (when.retriable_4xx && status == 409);
        let decision = if by_status || self.matches_listed(status, header) {
            RetryDecision::Retry
        } else if when.grpc.any() && when.grpc.has(header("grpc-status").as_deref()) {
            RetryDecision::RetryGrpc
        } else {
            RetryDecision::NoRetry
        };
        // As in Envoy, a rate-limited response is retried only under `envoy-ratelimited`, since a
        // retry adds to the load. The header lookup is skipped when it cannot change the result.
        let matters = when.rate_limited || decision != RetryDecision::NoRetry;
        match matters && header("x-envoy-ratelimited").is_some() {
            true if when.rate_limited => RetryDecision::Retry,
            true => RetryDecision::NoRetry,
            false => decision,
        }
    }

    fn matches_listed<'a>(
        &self,
        status: u16,
        header: &dyn Fn(&str) -> Option<Cow<'a, str>>,
    ) -> bool {
        self.responses.as_ref().is_some_and(|listed| {
            let matches =
                |wanted: &HeaderCondition| wanted.matches(header(&wanted.name).as_deref());
            listed.status_codes.contains(&status) || listed.headers.iter().any(matches)
        })
    }
}

/// Whether a response meets a retry condition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RetryDecision {
    /// The response is forwarded.
    NoRetry,
    /// The response meets a condition.
    Retry,
    /// It is that of a gRPC call, and its status fulfils a condition.
    RetryGrpc,
}

/// The retry conditions, with Envoy's names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RetryOn {
    /// `connect-failure`: the connection could not be established.
    pub connect_failure: bool,
    /// `refused-stream`: the upstream refused the stream without processing it.
    pub refused_stream: bool,
    /// `reset`: the attempt ended without a response head, for any reason.
    pub reset: bool,
    /// `reset-before-request`: nothing of the request was sent.
    pub reset_before_request: bool,
    /// `5xx`: any 5xx response, or no response.
    pub server_error: bool,
    /// `gateway-error`: 502, 503 or 504.
    pub gateway_error: bool,
    /// `retriable-4xx`: 409.
    pub retriable_4xx: bool,
    /// `envoy-ratelimited`: the response has `x-envoy-ratelimited`.
    pub rate_limited: bool,
    /// gRPC statuses.
    pub grpc: GrpcStatuses,
}

/// A set of retriable gRPC statuses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct GrpcStatuses(u16);

impl GrpcStatuses {
    /// The statuses that can be retry conditions, with their keywords.
    const NAMES: [(u8, &'static str); 5] = [
        (1, "cancelled"),
        (4, "deadline-exceeded"),
        (8, "resource-exhausted"),
        (13, "internal"),
        (14, "unavailable"),
    ];

    /// Adds `status` to the set if `is_enabled`.
    #[must_use]
    pub fn with(self, status: u8, is_enabled: bool) -> Self {
        Self(self.0 | (u16::from(is_enabled) << status))
    }

    fn any(self) -> bool {
        self.0 != 0
    }

    fn has(self, status: Option<&str>) -> bool {
        let status = status.and_then(|status| status.parse::<u8>().ok());
        status.is_some_and(|status| status < 16 && self.0 & (1 << status) != 0)
    }
}

impl RetryOn {
    /// No condition at all.
    pub const NONE: Self = Self {
        connect_failure: false,
        refused_stream: false,
        reset: false,
        reset_before_request: false,
        server_error: false,
        gateway_error: false,
        retriable_4xx: false,
        rate_limited: false,
        grpc: GrpcStatuses(0),
    };

    /// The config keywords of the enabled conditions.
    pub fn names(&self) -> impl Iterator<Item = &'static str> {
        let words = [
            (self.connect_failure, "connect-failure"),
            (self.refused_stream, "refused-stream"),
            (self.reset, "reset"),
            (self.reset_before_request, "reset-before-request"),
            (self.server_error, "5xx"),
            (self.gateway_error, "gateway-error"),
            (self.retriable_4xx, "retriable-4xx"),
            (self.rate_limited, "envoy-ratelimited"),
        ];
        let grpc =
            GrpcStatuses::NAMES.map(|(status, word)| (self.grpc.0 & (1 << status) != 0, word));
        let all = words.into_iter().chain(grpc);
        all.filter(|(matches, _)| *matches).map(|(_, word)| word)
    }
}
/// Where an optional policy was configured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PolicySource {
    /// On the route.
    Route,
    /// In the mesh-wide `Defaults`.
    Defaults,
    /// Nowhere: the built-in default applies.
    #[default]
    BuiltIn,
}
#[cfg(test)]
mod tests {
    use super::*;

    fn decide(
        policy: &RetryPolicy,
        status: u16,
        headers: &[(&str, &'static str)],
    ) -> RetryDecision {
        let header = |wanted: &str| {
            let found = headers.iter().find(|(name, _)| *name == wanted);
            found.map(|(_, value)| Cow::Borrowed(*value))
        };
        policy.classify_response(status, &header)
    }

    fn on(when: RetryOn) -> RetryPolicy {
        RetryPolicy {
            when,
            ..RetryPolicy::BUILT_IN
        }
    }

    #[test]
    fn statuses_meet_their_conditions() {
        let any = on(RetryOn {
            server_error: true,
            ..RetryOn::NONE
        });
        let gateway = on(RetryOn {
            gateway_error: true,
            ..RetryOn::NONE
        });
        let conflict = on(RetryOn {
            retriable_4xx: true,
            ..RetryOn::NONE
        });
        let named = RetryPolicy {
            responses: Some(Arc::new(RetriableResponses {
                status_codes: [429, 404].into(),
                headers: [].into(),
            })),
            ..on(RetryOn::NONE)
        };
        for (policy, yes, no) in [
            (&any, &[500_u16, 503, 599][..], &[200_u16, 404, 409][..]),
            (&gateway, &[502, 503, 504], &[500, 501]),
            (&conflict, &[409], &[404, 500]),
            (&named, &[429, 404], &[200, 503]),
            (&RetryPolicy::BUILT_IN, &[], &[409, 500, 503]),
        ] {
            let failed = |code: &u16| decide(policy, *code, &[]) == RetryDecision::Retry;
            assert!(
                yes.iter().all(failed) && !no.iter().any(failed),
                "{policy:?}"
            );
        }
    }

    #[test]
    fn headers_meet_their_conditions() {
        let grpc = GrpcStatuses::default().with(14, true).with(4, false);
        let grpc = on(RetryOn {
            grpc,
            ..RetryOn::NONE
        });
        let limited = on(RetryOn {
            rate_limited: true,
            ..RetryOn::NONE
        });
        let any = on(RetryOn {
            server_error: true,
            ..RetryOn::NONE
        });
        use RetryDecision::{NoRetry, Retry, RetryGrpc};
        for (policy, header, found) in [
            (&grpc, ("grpc-status", "14"), RetryGrpc),
            (&grpc, ("grpc-status", "4"), NoRetry),
            (&grpc, ("grpc-status", "30"), NoRetry),
            (&grpc, ("grpc-status", "x"), NoRetry),
            (&limited, ("x-envoy-ratelimited", ""), Retry),
            (&limited, ("grpc-status", "14"), NoRetry),
            (&any, ("x-other", ""), Retry),
            (&any, ("x-envoy-ratelimited", ""), NoRetry),
            (
                &RetryPolicy::BUILT_IN,
                ("x-envoy-ratelimited", "true"),
                NoRetry,
            ),
        ] {
            let status = if *policy == any { 503 } else { 200 };
            assert_eq!(decide(policy, status, &[header]), found, "{header:?}");
        }
    }

    #[test]
    fn headers_are_not_read_unless_a_condition_needs_them() {
        let unasked = |name: &str| -> Option<Cow<'_, str>> { panic!("{name} was looked up") };
        let verdict = RetryPolicy::BUILT_IN.classify_response(503, &unasked);
        assert_eq!(verdict, RetryDecision::NoRetry);
    }
}
