//! The `RateLimit-*` response headers.

use http::{HeaderName, HeaderValue};
use http_head::HeaderList;
use proxy_config::filter::rate_limit::RequestRate;

use super::bucket::{Exceeded, Nanos, Rate, SECOND};

static LIMIT: HeaderName = HeaderName::from_static("ratelimit-limit");
static REMAINING: HeaderName = HeaderName::from_static("ratelimit-remaining");
static RESET: HeaderName = HeaderName::from_static("ratelimit-reset");
static POLICY: HeaderName = HeaderName::from_static("ratelimit-policy");

/// What the headers of one rate have in common.
pub(super) struct RateHeaders {
    rate: Rate,
    limit: HeaderValue,
    policy: HeaderValue,
}

impl RateHeaders {
    pub(super) fn new(settings: RequestRate) -> Self {
        let RequestRate {
            requests,
            per,
            burst,
        } = settings;
        // The window is in whole seconds, so the quota is scaled to it.
        let window = per.as_millis().div_ceil(1000);
        let quota = u128::from(requests) * window * 1000 / per.as_millis();
        let mut policy = format!("{quota};w={window}");
        if quota != u128::from(burst) {
            policy += &format!(";burst={burst}");
        }
        Self {
            rate: Rate::new(requests, per, burst),
            limit: burst.into(),
            policy: policy.try_into().expect("it is printable ASCII"),
        }
    }

    /// Describes a bucket by its debt or its rejection, unless the upstream or another filter has
    /// reported a limit that is at least as close.
    pub(super) fn write(&self, bucket: Result<Nanos, Exceeded>, headers: &mut HeaderList) {
        let (remaining, reset) = match bucket {
            Ok(debt) => (
                self.rate.capacity.saturating_sub(debt) / self.rate.token,
                debt.div_ceil(SECOND),
            ),
            Err(exceeded) => (0, exceeded.retry_after_seconds()),
        };
        let other = headers
            .get(&REMAINING)
            .and_then(|it| it.to_str().ok()?.parse::<u64>().ok());
        if other.is_none_or(|other| remaining < other) {
            headers.insert(&LIMIT, &self.limit);
            headers.insert(&REMAINING, HeaderValue::from(remaining));
            headers.insert(&RESET, HeaderValue::from(reset));
            headers.insert(&POLICY, &self.policy);
        }
    }
}
