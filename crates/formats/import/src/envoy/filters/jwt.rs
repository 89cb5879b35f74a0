//! JWT authentication. Envoy's rules match requests independently of the routes, whereas Skein's
//! filters belong to routes, so a route is divided where its requests need different tokens.

mod provider;
mod requirement;

use self::provider::Providers;
use super::filter::Filter;
use crate::envoy::context::Context;
use crate::envoy::matchers::conditions::{Condition, Conditions, Header};
use crate::envoy::matchers::expr::Expr;
use crate::envoy::matchers::path::Overlap;
use crate::envoy::matchers::route_match::{Alternatives, RouteMatch};
use crate::envoy::matchers::spelling::{Stripping, Usage};
use crate::envoy::matchers::text::Test;
use crate::envoy::read::Read;
use crate::envoy::settings::{drop_enabled, is_on, text};
use crate::field::Field;
use crate::finding::Impact;

pub(super) use self::provider::Payload;

pub(super) struct Jwt<'a> {
    providers: Providers<'a>,
    /// The `requirement_map`.
    named: Vec<(&'a str, Vec<Filter>)>,
    rules: Vec<Rule<'a>>,
}

struct Rule<'a> {
    origin: Field<'a>,
    conditions: Conditions,
    /// Otherwise `conditions` match more requests than Envoy's rule does.
    is_exact: bool,
    required: Vec<Filter>,
}

impl<'a> Jwt<'a> {
    pub(super) fn read(config: Field<'a>, stripping: Stripping, cx: &Context<'a, '_>) -> Self {
        config.same_all(&["stat_prefix"]);
        let why = "a rejection names its cause, such as an expired token";
        drop_enabled(config, &["strip_failure_response"], Impact::Behavior, why);
        let providers = Providers::read(config, cx);
        let named = config.get("requirement_map").map(Field::entries);
        let named = named.unwrap_or_default().into_iter();
        let named = named.map(|(name, field)| (name, requirement::convert(field, &providers)));
        let mut jwt = Self {
            named: named.collect(),
            providers,
            rules: Vec::new(),
        };
        if is_on(config, "bypass_cors_preflight") {
            jwt.add_rule(config, &preflight(config), &[]);
        }
        for rule in config.list("rules") {
            let required = match rule.get("requires") {
                Some(field) => requirement::convert(field, &jwt.providers),
                None if rule.has("requirement_name") => jwt.named_requirement(rule),
                None => Vec::new(),
            };
            let usage = Usage {
                stripping,
                restricts: !required.is_empty(),
                impact: Impact::Security,
            };
            let mut matches = RouteMatch::read(rule.get("match").unwrap_or(rule), usage);
            matches.alternatives.is_exact &= matches.percent == 100.0;
            if matches.alternatives.lists_methods {
                // Extension methods must not escape the requirement.
                matches.alternatives.list = vec![Conditions::default()];
                matches.alternatives.is_exact = false;
            }
            jwt.add_rule(rule, &matches.alternatives, &required);
        }
        let why = "requests that match no other rule are denied, because Skein has no filter \
                   state; set the requirements on the routes";
        if drop_enabled(config, &["filter_state_rules"], Impact::Security, why) {
            let all = Alternatives::of(config, &Expr::constant(true), Impact::Security);
            jwt.add_rule(config, &all, &[Filter::denial("jwt_authn")]);
        }
        jwt
    }

    fn add_rule(&mut self, origin: Field<'a>, matches: &Alternatives, required: &[Filter]) {
        self.rules
            .extend(matches.list.iter().map(|conditions| Rule {
                origin,
                conditions: conditions.clone(),
                is_exact: matches.is_exact,
                required: required.to_vec(),
            }));
    }

    /// Where the claims of verified tokens are, for RBAC policies.
    pub(super) fn payloads(&self) -> Vec<Payload> {
        self.providers.payloads()
    }

    /// The filters for the `requirement_name` of a rule or a route.
    pub(super) fn named_requirement(&self, parent: Field<'_>) -> Vec<Filter> {
        let name = text(parent, "requirement_name");
        match self.named.iter().find(|(known, _)| Some(*known) == name) {
            Some((_, required)) => required.clone(),
            None => {
                let why = "`requirement_map` has no such entry, so all requests are denied, as \
                           they are in Envoy";
                parent.differs(Impact::Behavior, why);
                vec![Filter::denial("jwt_authn")]
            }
        }
    }

    /// Divides a route by what its requests need. The last part is the route itself.
    pub(super) fn split(&self, route: &Conditions) -> Vec<(Conditions, Vec<Filter>)> {
        let covers = |rule: &Rule<'_>| rule.is_exact && rule.conditions.covers(route);
        let end = self.rules.iter().position(covers);
        let required = end.map(|end| self.rules[end].required.clone());
        // From the last rule, so that one which changes nothing is recognised.
        let mut parts = vec![(route.clone(), required.unwrap_or_default())];
        for rule in self.rules[..end.unwrap_or(self.rules.len())].iter().rev() {
            let differs = |(conditions, required): &(Conditions, Vec<Filter>)| {
                *required != rule.required
                    && !matches!(conditions.and(&rule.conditions), Overlap::Empty)
            };
            if !parts.iter().any(differs) {
                continue;
            }
            match route.and(&rule.conditions) {
                Overlap::Exactly(both) if rule.is_exact => {
                    parts.push((both, rule.required.clone()))
                }
                _ => rule.apply_in_addition(&mut parts),
            }
        }
        parts.reverse();
        parts
    }
}

impl Rule<'_> {
    /// Fails closed for a rule whose requests cannot be told apart from the others of a route.
    fn apply_in_addition(&self, parts: &mut [(Conditions, Vec<Filter>)]) {
        let why = "Skein cannot single out this rule's requests within a route, so all requests of \
                   that route must meet both this requirement and the later ones; give the rule \
                   and the routes the same matches";
        self.origin.differs(Impact::Security, why);
        for (_, required) in parts {
            let missing = self.required.iter().filter(|it| !required.contains(it));
            let missing: Vec<_> = missing.cloned().collect();
            required.extend(missing);
        }
    }
}

fn preflight(origin: Field<'_>) -> Alternatives {
    let present = |name| Expr::Is(Condition::Header(Header::new(name, Test::Present)));
    let parts = vec![
        Expr::Is(Condition::Methods(vec!["OPTIONS".to_owned()])),
        present("origin"),
        present("access-control-request-method"),
    ];
    Alternatives::of(origin, &Expr::All(parts), Impact::Security)
}
