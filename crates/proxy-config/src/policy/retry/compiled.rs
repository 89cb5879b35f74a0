//! When a request is tried again, as the proxy reads it.
//!
//! Owns the conditions and what an answer's head says about them. Whether another try is safe, and
//! how many there were, the caller knows.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use crate::compiled::PolicySource;
use crate::kind::virtual_host::router::HeaderCondition;

/// When a request is tried again, and how.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RetryPolicy {
    /// The conditions.
    pub when: RetryOn,
    /// Retries after the first try (so `times + 1` tries at most). 0: never.
    pub times: u32,
    /// The time for each try's response head. `None`: only the route's timeout.
    pub per_try_timeout: Option<Duration>,
    /// Which statuses and headers the conditions mean that ask for some. `None`: they are not there.
    pub responses: Option<Arc<RetriableResponses>>,
    /// The pause before a retry.
    pub back_off: BackOff,
    /// An answer's `retry-after` is honoured up to this. `None`: it is not looked at.
    pub retry_after: Option<Duration>,
    /// Requests whose method is not idempotent are sent again too.
    pub non_idempotent: bool,
    /// When a try's time is over, the next one goes out while it goes on.
    pub hedge: bool,
    /// Who says so.
    pub source: PolicySource,
}

/// The answers that conditions name one by one.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RetriableResponses {
    /// For `retriable-status-codes`.
    pub status_codes: Box<[u16]>,
    /// For `retriable-headers`: one of them is enough.
    pub headers: Box<[HeaderCondition]>,
}

/// The pauses before retries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BackOff {
    /// The first one is shorter than this.
    pub base: Duration,
    /// None is longer.
    pub max: Duration,
}

impl BackOff {
    /// Envoy's.
    pub const BUILT_IN: Self = Self {
        base: Duration::from_millis(25),
        max: Duration::from_millis(250),
    };

    /// Pauses below this, however many there were.
    pub const fn constant(bound: Duration) -> Self {
        Self {
            base: bound,
            max: bound,
        }
    }
}

impl RetryPolicy {
    /// Where nobody gives one: what is always safe. Requests that were surely not sent, and
    /// idempotent ones whose connection broke before an answer.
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

    /// Whether an answer of this status, with what `header` tells of its head, fulfils a condition.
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
        // As in Envoy: who is over a limit does not mend that by asking again, so only the condition that
        // means it counts. Most answers are good anyway, and are not looked at for it.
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
        self.responses.as_ref().is_some_and(|answers| {
            let matches =
                |wanted: &HeaderCondition| wanted.matches(header(&wanted.name).as_deref());
            answers.status_codes.contains(&status) || answers.headers.iter().any(matches)
        })
    }
}

/// What an answer means for trying again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RetryDecision {
    /// It is relayed.
    NoRetry,
    /// It fulfils a condition.
    Retry,
    /// It is that of a gRPC call, and its status fulfils a condition.
    RetryGrpc,
}

/// The conditions for a retry (Envoy's words).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RetryOn {
    /// `connect-failure`: no connection could be made.
    pub connect_failure: bool,
    /// `refused-stream`: the upstream refused it before it looked at it.
    pub refused_stream: bool,
    /// `reset`: the try ended without a response head, by whatever.
    pub reset: bool,
    /// `reset-before-request`: nothing of the request was sent.
    pub reset_before_request: bool,
    /// `5xx`: any 5xx answer, or none at all.
    pub server_error: bool,
    /// `gateway-error`: 502, 503 or 504.
    pub gateway_error: bool,
    /// `retriable-4xx`: 409.
    pub retriable_4xx: bool,
    /// `envoy-ratelimited`: the answer has that header.
    pub rate_limited: bool,
    /// gRPC statuses.
    pub grpc: GrpcStatuses,
}

/// Some of the gRPC statuses that may be retried.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct GrpcStatuses(u16);

impl GrpcStatuses {
    /// The words of the statuses that may be asked for.
    const NAMES: [(u8, &'static str); 5] = [
        (1, "cancelled"),
        (4, "deadline-exceeded"),
        (8, "resource-exhausted"),
        (13, "internal"),
        (14, "unavailable"),
    ];

    /// With this one too.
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

    /// The conditions in the words of the config.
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
    fn statuses_fulfil_the_conditions_that_mean_them() {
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
    fn heads_fulfil_the_conditions_that_look_at_them() {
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
    fn no_head_is_looked_at_where_nobody_asks_for_it() {
        let unasked = |name: &str| -> Option<Cow<'_, str>> { panic!("{name} was looked up") };
        let verdict = RetryPolicy::BUILT_IN.classify_response(503, &unasked);
        assert_eq!(verdict, RetryDecision::NoRetry);
    }
}
