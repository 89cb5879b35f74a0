//! The settings of the `rate_limit` filter.

mod key;
mod plan;
mod quota;

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::FilterSettings;
use crate::kind::context::CompileContext;
use crate::validation::Validator;
use crate::value::is_default;
use crate::value::network::{Network, NetworkSet};
use crate::value::units::Time;
pub use key::{KeyPart, RateLimitKey};
pub use plan::{Plan, PlanSpec};
use quota::QuotaSpec;
pub use quota::{Quota, RequestRate};

/// The maximum number of plans. Each may be tried for every request, and has its own buckets.
const PLANS_MAX: usize = 32;

/// Limits the rate of requests, with one token bucket for each value of `by`, and the number of
/// requests in flight. A request over a limit gets a 429 with `Retry-After`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RateLimitSpec {
    /// The number of requests that are allowed in each period. Required, unless `concurrent` or
    /// `plans` is set.
    ///
    /// Default: no limit on the rate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requests: Option<u32>,
    /// The period. Tokens are added evenly over it. Required with `requests`.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub per: Option<Time>,
    /// The size of the bucket: how many requests may arrive at once. With `scope: mesh`, it is at
    /// least the number of requests allowed in 500ms.
    ///
    /// Default: the value of `requests`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub burst: Option<u32>,
    /// The number of requests that may be in flight for each value of `by`. Each node counts its own,
    /// whatever the `scope`.
    ///
    /// Default: no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub concurrent: Option<u32>,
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
    /// The client addresses, as trusted proxies report them, that are neither limited nor counted.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub exempt: Vec<Network>,
    /// Other limits for some requests. The first plan that matches applies instead of the filter's
    /// own limits.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub plans: Vec<PlanSpec>,
    /// Adds `RateLimit-Limit`, `RateLimit-Remaining`, `RateLimit-Reset` and `RateLimit-Policy` to
    /// responses, except in a dry run.
    ///
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub headers: bool,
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
            || self
                .plans
                .iter()
                .flat_map(|it| &it.matches)
                .any(|it| it.uses_claims())
    }

    pub(super) fn uses_user(&self) -> bool {
        let parts = self.by.compile().unwrap_or_default();
        parts.contains(&KeyPart::User) || self.plans.iter().any(|it| it.users.is_some())
    }

    fn quota(&self) -> QuotaSpec {
        QuotaSpec {
            requests: self.requests,
            per: self.per,
            burst: self.burst,
            concurrent: self.concurrent,
        }
    }
}

impl FilterSettings for RateLimitSpec {
    type Compiled = RateLimit;

    fn validate(&self, at: Validator<'_>) {
        let Self {
            requests,
            per: _,
            burst: _,
            concurrent: _,
            by,
            scope,
            dry_run: _,
            exempt: _,
            plans,
            headers,
        } = self;
        let quota = self.quota();
        quota.validate(at);
        at.reject_if(
            quota == QuotaSpec::default() && plans.is_empty(),
            "there is no limit; set `requests` and `per`, or `concurrent`",
        );
        by.validate(at.field("by"));
        let at_plans = at.field("plans");
        at_plans.max_entries(plans.len(), PLANS_MAX, "merge those with the same limits");
        at_plans.unique(plans.iter().map(|plan| &plan.name));
        for (index, plan) in plans.iter().enumerate() {
            plan.validate(quota, at_plans.item(index));
        }
        if requests.is_none() && plans.iter().all(|plan| plan.requests.is_none()) {
            let error = "applies only to a rate; set `requests` and `per`, or remove it";
            at.field("scope")
                .reject_if(*scope == RateLimitScope::Mesh, error);
            at.field("headers").reject_if(*headers, error);
        }
    }

    fn compile(&self, _: &CompileContext<'_>) -> Option<RateLimit> {
        let Self {
            requests: _,
            per: _,
            burst: _,
            concurrent: _,
            by,
            scope,
            dry_run,
            exempt,
            plans,
            headers,
        } = self;
        let (quota, is_mesh_wide) = (self.quota(), *scope == RateLimitScope::Mesh);
        Some(RateLimit {
            quota: quota.compile(is_mesh_wide),
            by: by.compile()?,
            scope: *scope,
            dry_run: *dry_run,
            exempt: NetworkSet::new(exempt),
            plans: plans
                .iter()
                .map(|it| it.compile(quota, is_mesh_wide))
                .collect(),
            headers: *headers && !dry_run,
        })
    }
}

/// The compiled form of [`RateLimitSpec`].
#[derive(Debug, PartialEq, Eq)]
pub struct RateLimit {
    /// The limits for requests that match no plan.
    pub quota: Quota,
    /// What selects the bucket; empty if there is only one.
    pub by: Box<[KeyPart]>,
    /// The nodes that count together.
    pub scope: RateLimitScope,
    /// Whether requests that exceed the limit pass.
    pub dry_run: bool,
    /// The clients that are not limited.
    pub exempt: NetworkSet,
    /// The plans, in the order in which they are tried.
    pub plans: Box<[Plan]>,
    /// Whether responses get the `RateLimit-*` headers.
    pub headers: bool,
}

impl RateLimit {
    /// A rate as the access log names it, such as `100 per 1s by client_ip`.
    pub fn rate_rule(&self, rate: RequestRate) -> String {
        format!(
            "{} per {}{}",
            rate.requests,
            Time(rate.per),
            self.key_description()
        )
    }

    /// The same for a limit on requests in flight, such as `10 concurrent by user`.
    pub fn concurrency_rule(&self, max: u32) -> String {
        format!("{max} concurrent{}", self.key_description())
    }

    fn key_description(&self) -> String {
        let mut text = String::new();
        for (index, part) in self.by.iter().enumerate() {
            let separator = if index == 0 { "by" } else { "and" };
            text += &format!(" {separator} {part}");
        }
        text
    }

    fn describe(&self, quota: Quota) -> String {
        let scope = match self.scope {
            RateLimitScope::Node => "on each node",
            RateLimitScope::Mesh => "across the mesh",
        };
        let rate = quota
            .rate
            .map(|it| format!("{}, burst {}, {scope}", self.rate_rule(it), it.burst));
        let concurrent = quota
            .concurrent
            .map(|max| format!("{} on each node", self.concurrency_rule(max)));
        let limits = rate
            .into_iter()
            .chain(concurrent)
            .reduce(|a, b| format!("{a}, {b}"));
        limits.unwrap_or_else(|| "unlimited".to_owned())
    }
}

impl fmt::Display for RateLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.describe(self.quota))?;
        if self.dry_run {
            f.write_str(", dry run")?;
        }
        if self.headers {
            f.write_str(", RateLimit headers")?;
        }
        if !self.exempt.networks().is_empty() {
            write!(f, ", except {}", self.exempt)?;
        }
        for plan in &self.plans {
            let users = plan.users.as_ref().map(|it| format!("users: {}", it.len()));
            let conditions = Vec::from_iter(plan.rule.iter().map(ToString::to_string).chain(users));
            let (conditions, limits) = (conditions.join(", "), self.describe(plan.quota));
            write!(f, "; plan {} ({conditions}): {limits}", plan.name)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
