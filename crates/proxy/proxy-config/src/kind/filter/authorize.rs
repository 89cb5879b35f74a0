//! The settings of the `authorize` filter.

mod identity;
mod rule;

use std::fmt;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::FilterSettings;
use crate::kind::context::CompileContext;
use crate::validation::Validator;
use crate::value::is_default;

pub use identity::IdentityPattern;
pub use rule::{ClaimCondition, Rule, RuleSpec};

/// The maximum length of `allow` and of `deny`. Every rule may be evaluated for every request.
const RULES_MAX: usize = 1000;

/// Allows or denies requests by rules. A request is denied if it matches a rule in `deny`, or if
/// `allow` is set and it matches no rule there.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AuthorizeSpec {
    /// A request must match one of these rules. `[]` denies every request.
    ///
    /// Default: every request that is not denied.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allow: Option<Vec<RuleSpec>>,
    /// A request that matches any of these rules is denied. They take precedence over `allow`.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub deny: Vec<RuleSpec>,
    /// Only logs and counts the requests that would be denied.
    ///
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub dry_run: bool,
}

impl AuthorizeSpec {
    /// Checks that the rules need only what is known about a TCP connection or a UDP session.
    pub(crate) fn validate_for_connections(&self, at: Validator<'_>) {
        for (field, rules) in self.lists() {
            for (index, rule) in rules.iter().enumerate() {
                at.field(field).item(index).reject_if(
                    rule.needs_request(),
                    "only an http listener can check this; use only `client_ips`",
                );
            }
        }
    }

    pub(super) fn uses_claims(&self) -> bool {
        let mut rules = self.lists().into_iter().flat_map(|(_, rules)| rules);
        rules.any(RuleSpec::uses_claims)
    }

    fn lists(&self) -> [(&'static str, &[RuleSpec]); 2] {
        let allow = self.allow.as_deref().unwrap_or_default();
        [("allow", allow), ("deny", &self.deny)]
    }
}

impl FilterSettings for AuthorizeSpec {
    type Compiled = Authorize;

    fn validate(&self, at: Validator<'_>) {
        at.reject_if(
            self.allow.is_none() && self.deny.is_empty(),
            "there are no rules; set `allow` or `deny`",
        );
        for (field, rules) in self.lists() {
            let at = at.field(field);
            at.max_entries(rules.len(), RULES_MAX, "list several values in one rule");
            for (index, rule) in rules.iter().enumerate() {
                rule.validate(at.item(index));
                // A stray `-` after the name would otherwise allow everyone.
                at.item(index).reject_if(
                    field == "allow" && rule.name.is_some() && !rule.has_conditions(),
                    "the rule has only a name; add its conditions, or write `{}` to allow everyone",
                );
            }
        }
    }

    fn compile(&self, _: &CompileContext<'_>) -> Option<Authorize> {
        let compile = |field: &str, rules: &[RuleSpec]| {
            let named = |(index, spec): (usize, &RuleSpec)| NamedRule {
                name: match &spec.name {
                    Some(name) => name.as_str().into(),
                    None => format!("{field}[{index}]").into(),
                },
                rule: spec.compile(),
            };
            rules.iter().enumerate().map(named).collect()
        };
        Some(Authorize {
            allow: self.allow.as_ref().map(|rules| compile("allow", rules)),
            deny: compile("deny", &self.deny),
            dry_run: self.dry_run,
        })
    }
}

/// The compiled form of [`AuthorizeSpec`].
#[derive(Debug, PartialEq, Eq)]
pub struct Authorize {
    /// `None` allows whatever is not denied.
    pub allow: Option<Box<[NamedRule]>>,
    /// Checked first.
    pub deny: Box<[NamedRule]>,
    /// Denials are only logged and counted.
    pub dry_run: bool,
}

/// A rule with its name for the access log.
#[derive(Debug, PartialEq, Eq)]
pub struct NamedRule {
    /// The configured name, or else the rule's position, such as `deny[0]`.
    pub name: Arc<str>,
    /// The conditions.
    pub rule: Rule,
}

impl fmt::Display for Authorize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.deny.is_empty() {
            write!(f, "deny {}; ", summarize(&self.deny))?;
        }
        match self.allow.as_deref() {
            None => f.write_str("allow the rest")?,
            Some([]) => f.write_str("allow nothing")?,
            Some(rules) => write!(f, "allow only {}", summarize(rules))?,
        }
        f.write_str(if self.dry_run { "; dry run" } else { "" })
    }
}

fn summarize(rules: &[NamedRule]) -> String {
    const LISTED_MAX: usize = 5;
    let listed = rules.iter().take(LISTED_MAX);
    let mut parts: Vec<_> = listed.map(|named| format!("({})", named.rule)).collect();
    if rules.len() > LISTED_MAX {
        parts.push(format!("{} more rules", rules.len() - LISTED_MAX));
    }
    parts.join(" or ")
}
