//! RBAC filters. Their policies or matchers are read as one expression for "is allowed", which
//! becomes an `allow` list, or a `deny` list for its negation.

mod inputs;
mod matcher;
mod policy;

use serde_json::{Value, json};

pub(super) use self::inputs::Inputs;
use super::filter::Filter;
use crate::envoy::matchers::expr::{Expr, Rounding, Rule};
use crate::envoy::read::Read;
use crate::field::Field;
use crate::finding::Impact;

/// The enforced filter and the one for a dry run, as far as the config has them.
pub(super) fn convert(config: Field<'_>, inputs: &Inputs) -> Vec<Filter> {
    config.same_all(&[
        "stat_prefix",
        "rules_stat_prefix",
        "shadow_rules_stat_prefix",
        "track_per_rule_stats",
    ]);
    let why = "a connection is checked once, when it starts, and closed at once if it is denied";
    config.drop_each(&["enforcement_type", "delay_deny"], Impact::Behavior, why);
    let mut filters = Vec::new();
    for prefix in ["shadow_", ""] {
        let is_shadow = !prefix.is_empty();
        let impact = if is_shadow {
            Impact::Telemetry
        } else {
            Impact::Security
        };
        let inputs = inputs.reporting(impact);
        let rules = config.get(&format!("{prefix}rules"));
        let (origin, allowed) = match (config.get(&format!("{prefix}matcher")), rules) {
            (Some(origin), unused) => {
                unused.into_iter().for_each(Field::same);
                (origin, matcher::allowed(origin, &inputs))
            }
            (None, Some(origin)) => (origin, policy::allowed(origin, &inputs)),
            (None, None) => continue,
        };
        let allowed = inputs.usage().adapt(allowed, origin);
        if let Some(mut settings) = lists(allowed, origin, impact) {
            if is_shadow {
                settings["dry_run"] = json!(true);
            }
            filters.push(Filter::new("authorize", settings));
        }
    }
    filters
}

/// The settings of the filter; `None` if it allows every request.
fn lists(allowed: Expr, origin: Field<'_>, impact: Impact) -> Option<Value> {
    let prefers_deny = matches!(allowed, Expr::Not(_));
    let allow = ("allow", allowed.rules(Rounding::Narrower));
    let deny = ("deny", allowed.negated_if(true).rules(Rounding::Wider));
    let (usual, other) = if prefers_deny {
        (deny, allow)
    } else {
        (allow, deny)
    };
    let (name, rules) = if !usual.1.is_exact && other.1.is_exact {
        other
    } else {
        usual
    };
    if !rules.is_exact {
        let why = "`authorize` cannot express all of these rules, so it denies more requests than \
                   Envoy does; review the filter in the output";
        origin.differs(impact, why);
    }
    let allows_all = match name {
        "allow" => rules.list == [Rule::default()],
        _ => rules.list.is_empty(),
    };
    let list: Vec<_> = rules.list.iter().map(Rule::to_json).collect();
    (!allows_all).then(|| json!({name: list}))
}
