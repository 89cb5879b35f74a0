//! The `plans` of a rate limit: other limits for some clients.

use std::collections::BTreeSet;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::quota::{Quota, QuotaSpec};
use crate::kind::filter::authorize::{Rule, RuleSpec};
use crate::validation::Validator;
use crate::value::is_default;
use crate::value::name::Name;
use crate::value::units::Time;

/// The limits for the requests that meet `match` and `users`, at least one of which must be set.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "RateLimitPlanSpec")]
pub struct PlanSpec {
    /// The name in the access log.
    pub name: Name,
    /// Conditions as in a rule of `authorize`, such as `claims: { plan: pro }`.
    ///
    /// Default: any request.
    #[serde(default, rename = "match", skip_serializing_if = "Option::is_none")]
    pub matches: Option<RuleSpec>,
    /// An earlier filter must have authenticated one of these: the name of an API key, a user of
    /// `basic_auth`, or the subject of a token or session.
    ///
    /// Default: any request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub users: Option<Vec<String>>,
    /// The number of requests that are allowed in each period.
    ///
    /// Default: the filter's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requests: Option<u32>,
    /// The period.
    ///
    /// Default: the filter's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub per: Option<Time>,
    /// The size of the bucket.
    ///
    /// Default: the plan's `requests`, or else the filter's `burst`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub burst: Option<u32>,
    /// The number of requests that may be in flight on each node.
    ///
    /// Default: the filter's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub concurrent: Option<u32>,
    /// Exempts these requests from the filter.
    ///
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub unlimited: bool,
}

impl PlanSpec {
    pub(super) fn validate(&self, base: QuotaSpec, at: Validator<'_>) {
        at.reject_if(
            self.users.is_none() && !self.matches.as_ref().is_some_and(RuleSpec::has_conditions),
            "the plan has no condition; set `users`, or `match: { claims: { plan: pro } }`",
        );
        if let Some(rule) = &self.matches {
            let at = at.field("match");
            at.field("name").reject_if(
                rule.name.is_some(),
                "the plan has the name; remove this one",
            );
            rule.validate(at);
        }
        at.field("users").reject_if(
            self.users.as_ref().is_some_and(Vec::is_empty),
            "the list is empty; add a user, or remove the plan",
        );
        match (self.own_quota() != QuotaSpec::default(), self.unlimited) {
            (true, true) => {
                at.reject("an unlimited plan has no limits; remove them or `unlimited`")
            }
            (false, false) => {
                at.reject("the plan has no limit; set `requests`, `concurrent` or `unlimited`")
            }
            _ => self.quota(base).validate(at),
        }
    }

    pub(super) fn compile(&self, base: QuotaSpec, is_mesh_wide: bool) -> Plan {
        Plan {
            name: self.name.to_string(),
            rule: self.matches.as_ref().map(RuleSpec::compile),
            users: self.users.clone().map(BTreeSet::from_iter),
            quota: self.quota(base).compile(is_mesh_wide),
        }
    }

    fn own_quota(&self) -> QuotaSpec {
        QuotaSpec {
            requests: self.requests,
            per: self.per,
            burst: self.burst,
            concurrent: self.concurrent,
        }
    }

    fn quota(&self, base: QuotaSpec) -> QuotaSpec {
        match self.unlimited {
            true => QuotaSpec::default(),
            false => self.own_quota().inherit(base),
        }
    }
}

/// The compiled form of [`PlanSpec`]. A condition that is `None` always holds.
#[derive(Debug, PartialEq, Eq)]
pub struct Plan {
    /// The name, which is unique in its filter.
    pub name: String,
    /// The conditions on the request.
    pub rule: Option<Rule>,
    /// The authenticated users.
    pub users: Option<BTreeSet<String>>,
    /// The limits, with the inherited ones.
    pub quota: Quota,
}
