//! The settings of the `rate_limit` filter.

mod key;

use std::fmt;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::FilterSettings;
use crate::kind::context::CompileContext;
use crate::validation::Validator;
use crate::value::is_default;
use crate::value::units::Time;
pub use key::{KeyPart, RateLimitKey};

/// The longest time that an empty bucket may take to fill.
const FILL_TIME_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// A mesh-wide bucket holds the tokens of at least this long. Other nodes report their requests in
/// batches, which would empty a smaller bucket even below the limit.
const MESH_FILL_TIME_MIN: Duration = Duration::from_millis(500);

/// Limits the rate of requests, with one token bucket for each value of `by`. A request that finds
/// its bucket empty gets a 429 with `Retry-After`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RateLimitSpec {
    /// The number of requests that are allowed in each period.
    pub requests: u32,
    /// The period. Tokens are added evenly over it.
    pub per: Time,
    /// The size of the bucket: how many requests may arrive at once. With `scope: mesh`, it is
    /// raised to the requests of 500ms if it is smaller.
    ///
    /// Default: the value of `requests`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub burst: Option<u32>,
    /// What selects a request's bucket. With a list, each combination of values has its own.
    ///
    /// Default: all requests share one bucket.
    #[serde(default, skip_serializing_if = "is_default")]
    pub by: RateLimitKey,
    /// Whether the limit applies to each node or to all nodes together.
    ///
    /// Default: `node`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub scope: RateLimitScope,
    /// Logs and counts the requests that exceed the limit, but lets them pass.
    ///
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub dry_run: bool,
}

/// The nodes that a rate limit counts together.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum RateLimitScope {
    /// Each node allows the full limit, and counts exactly.
    #[default]
    #[serde(alias = "local")]
    Node,
    /// All nodes share the limit, and exchange their usage through gossip.
    #[serde(alias = "global")]
    Mesh,
}

impl RateLimitSpec {
    pub(super) fn uses_claims(&self) -> bool {
        let parts = self.by.compile().unwrap_or_default();
        parts.iter().any(|part| matches!(part, KeyPart::Claim(_)))
    }
}

impl FilterSettings for RateLimitSpec {
    type Compiled = RateLimit;

    fn validate(&self, at: Validator<'_>) {
        let Self {
            requests,
            per,
            burst,
            by,
            scope: _,
            dry_run: _,
        } = self;
        at.field("requests").nonzero(Some(*requests));
        at.field("per").nonzero_time(Some(*per));
        at.field("burst").nonzero(*burst);
        let fill_time = burst.and_then(|burst| per.0.saturating_mul(burst).checked_div(*requests));
        at.field("burst").reject_if(
            fill_time.is_some_and(|time| time > FILL_TIME_MAX),
            "the bucket would take more than 365 days to fill; set a smaller burst",
        );
        by.validate(at.field("by"));
    }

    fn compile(&self, _: &CompileContext<'_>) -> Option<RateLimit> {
        let Self {
            requests,
            per: Time(per),
            burst,
            by,
            scope,
            dry_run,
        } = self;
        let burst_min = match scope {
            RateLimitScope::Node => 1,
            RateLimitScope::Mesh => {
                let tokens = (MESH_FILL_TIME_MIN * *requests).as_millis();
                u32::try_from(tokens.checked_div(per.as_millis())?).unwrap_or(u32::MAX)
            }
        };
        Some(RateLimit {
            requests: *requests,
            per: *per,
            burst: burst.unwrap_or(*requests).max(burst_min),
            by: by.compile()?,
            scope: *scope,
            dry_run: *dry_run,
        })
    }
}

/// The compiled form of [`RateLimitSpec`].
#[derive(Debug, PartialEq, Eq)]
pub struct RateLimit {
    /// The tokens added in each period; at least 1.
    pub requests: u32,
    /// The period; at least a millisecond.
    pub per: Duration,
    /// The size of a bucket; at least 1.
    pub burst: u32,
    /// What selects the bucket; empty if there is only one.
    pub by: Box<[KeyPart]>,
    /// The nodes that count together.
    pub scope: RateLimitScope,
    /// Whether requests that exceed the limit pass.
    pub dry_run: bool,
}

impl RateLimit {
    /// The limit as the access log names it, such as `100 per 1s by client_ip`.
    pub fn rule(&self) -> String {
        let mut rule = format!("{} per {}", self.requests, Time(self.per));
        for (index, part) in self.by.iter().enumerate() {
            let separator = if index == 0 { "by" } else { "and" };
            rule += &format!(" {separator} {part}");
        }
        rule
    }
}

impl fmt::Display for RateLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scope = match self.scope {
            RateLimitScope::Node => "on each node",
            RateLimitScope::Mesh => "across the mesh",
        };
        write!(f, "{}, burst {}, {scope}", self.rule(), self.burst)?;
        if self.dry_run {
            f.write_str(", dry run")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
