//! What a rate limit, or one of its plans, allows for each key.

use std::time::Duration;

use crate::validation::Validator;
use crate::value::units::Time;

/// The longest time that an empty bucket may take to fill.
const FILL_TIME_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// A mesh-wide bucket holds the tokens of at least this long. Other nodes report their requests in
/// batches, which would empty a smaller bucket even below the limit.
const MESH_FILL_TIME_MIN: Duration = Duration::from_millis(500);

/// The fields that a rate limit and its plans have in common.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct QuotaSpec {
    pub(super) requests: Option<u32>,
    pub(super) per: Option<Time>,
    pub(super) burst: Option<u32>,
    pub(super) concurrent: Option<u32>,
}

impl QuotaSpec {
    pub(super) fn inherit(self, base: Self) -> Self {
        let base_burst = base.burst.filter(|_| self.requests.is_none());
        Self {
            requests: self.requests.or(base.requests),
            per: self.per.or(base.per),
            burst: self.burst.or(base_burst),
            concurrent: self.concurrent.or(base.concurrent),
        }
    }

    pub(super) fn validate(self, at: Validator<'_>) {
        let Self {
            requests,
            per,
            burst,
            concurrent,
        } = self;
        at.field("requests").nonzero(requests);
        at.field("per").nonzero_time(per);
        at.field("burst").nonzero(burst);
        at.field("concurrent").nonzero(concurrent);
        let (Some(requests), Some(per)) = (requests, per) else {
            let missing = if requests.is_some() {
                "per"
            } else {
                "requests"
            };
            return at.reject_if(
                requests.is_some() || per.is_some() || burst.is_some(),
                format_args!("missing field `{missing}`; write a rate as `requests: 100, per: 1s`"),
            );
        };
        let fill_time = burst.and_then(|burst| per.0.saturating_mul(burst).checked_div(requests));
        at.field("burst").reject_if(
            fill_time.is_some_and(|time| time > FILL_TIME_MAX),
            "the bucket would take more than 365 days to fill; set a smaller burst",
        );
    }

    pub(super) fn compile(self, is_mesh_wide: bool) -> Quota {
        let rate = self.requests.zip(self.per).map(|(requests, Time(per))| {
            let tokens = (MESH_FILL_TIME_MIN * requests).as_millis() / per.as_millis().max(1);
            let burst_min = match is_mesh_wide {
                true => u32::try_from(tokens).unwrap_or(u32::MAX),
                false => 1,
            };
            RequestRate {
                requests,
                per,
                burst: self.burst.unwrap_or(requests).max(burst_min),
            }
        });
        Quota {
            rate,
            concurrent: self.concurrent,
        }
    }
}

/// The limits of each key. With neither, requests are unlimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Quota {
    /// The token bucket.
    pub rate: Option<RequestRate>,
    /// The number of requests in flight on one node; at least 1.
    pub concurrent: Option<u32>,
}

/// The size and refill rate of a token bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestRate {
    /// The tokens added in each period; at least 1.
    pub requests: u32,
    /// The period; at least a millisecond.
    pub per: Duration,
    /// The size of a bucket; at least 1.
    pub burst: u32,
}
