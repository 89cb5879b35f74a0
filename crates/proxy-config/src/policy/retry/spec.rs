//! The field `retry` of a route, and of Defaults, as written.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::matching::spec::HeaderSpec;
use crate::resource::is_default;
use crate::value::units::Time;

/// When and how often to try again. A request is repeated only where that is safe, and within the
/// cluster's retry budget: nothing of it was sent, or its method is idempotent, and its body of at
/// most 64 KiB was kept. `non_idempotent` and the conditions of gRPC allow other methods.
///
/// An endpoint may close an idle connection just as a request sets out on it. An idempotent one is then sent once
/// more, whatever `when` and the budget say, unless `times` is 0; it does not count among them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RetrySpec {
    /// The conditions, in Envoy's words; to be left out only where `times` is 0.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub when: Vec<RetryCondition>,
    /// Retries after the first try, 0 to 10. 0: never more than one try. Left out: 1.
    #[serde(default = "one", skip_serializing_if = "is_one")]
    pub times: u32,
    /// The time for each try; left out: only the route's timeout.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub per_try_timeout: Option<Time>,
    /// For `retriable-status-codes`: these statuses.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub status_codes: Vec<u16>,
    /// For `retriable-headers`: answers that have one of these headers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub headers: Vec<HeaderSpec>,
    /// The pause before a retry.
    #[serde(default, skip_serializing_if = "is_default")]
    pub back_off: BackOffSpec,
    /// Where an answer that is not relayed says in `retry-after` how many seconds to wait, that is
    /// done, if it is at most so long. Left out: it is not looked at.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry_after: Option<Time>,
    /// `true`: requests whose method is not idempotent, such as POST, are sent again too, though the
    /// first may have had its effect.
    #[serde(default, skip_serializing_if = "is_default")]
    pub non_idempotent: bool,
    /// `true`: a try whose `per_try_timeout` is over goes on, and another endpoint is asked beside it; the
    /// first good answer counts, and the other try is given up. At most two at a time: where one fails, the next
    /// may take its place. A request that may not be sent again is not hedged, nor an upgrade, one that expects
    /// 100 Continue, or one whose body is larger than 64 KiB or takes longer than `per_try_timeout` to arrive: its
    /// try goes on alone, until the route's `timeout`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub hedge: bool,
}

/// Before retry n the pause is drawn between 0 and (2^n - 1) times `base`, `max` at most.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct BackOffSpec {
    /// Left out: 25ms.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub base: Option<Time>,
    /// Left out: ten times `base`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max: Option<Time>,
}

fn one() -> u32 {
    1
}

// Serde calls it with a reference.
#[allow(clippy::trivially_copy_pass_by_ref)]
fn is_one(number: &u32) -> bool {
    *number == 1
}

/// A condition for a retry.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
pub enum RetryCondition {
    /// No connection could be made.
    #[serde(rename = "connect-failure")]
    ConnectFailure,
    /// The upstream refused the request before it looked at it (REFUSED_STREAM of HTTP/2).
    #[serde(rename = "refused-stream")]
    RefusedStream,
    /// The try ended without a response head: the upstream closed or reset, could not be reached or refused the
    /// request, or `per_try_timeout` was over.
    #[serde(rename = "reset")]
    Reset,
    /// The same, but only where nothing of the request was sent. Other than `connect-failure` it says nothing of a
    /// request that was refused (`refused-stream`).
    #[serde(rename = "reset-before-request")]
    ResetBeforeRequest,
    /// Any 5xx answer, or none at all.
    #[serde(rename = "5xx")]
    ServerError,
    /// 502, 503 or 504, or no answer at all.
    #[serde(rename = "gateway-error")]
    GatewayError,
    /// 409.
    #[serde(rename = "retriable-4xx")]
    Retriable4xx,
    /// One of `status_codes`.
    #[serde(rename = "retriable-status-codes")]
    RetriableStatusCodes,
    /// An answer with one of `headers`.
    #[serde(rename = "retriable-headers")]
    RetriableHeaders,
    /// An answer with `x-envoy-ratelimited`. Without this condition such an answer is never tried again,
    /// whatever else holds for it.
    #[serde(rename = "envoy-ratelimited")]
    RateLimited,
    /// gRPC status 1. As with all gRPC statuses here, calls are sent again though their method is POST; and
    /// only a status in the response head counts, as of a call that fails at once (a trailers-only answer).
    /// One in trailers comes when the client has the head already: it is passed on.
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
