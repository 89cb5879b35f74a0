//! RBAC's `matcher`: a list or tree of predicates, of which the first that matches decides.

use std::cmp::Reverse;

use super::inputs::Inputs;
use crate::envoy::extension::Extension;
use crate::envoy::matchers::conditions::Header;
use crate::envoy::matchers::expr::Expr;
use crate::envoy::matchers::header;
use crate::envoy::matchers::text::Test;
use crate::envoy::read::Read;
use crate::envoy::settings::{enabled, text};
use crate::field::Field;

/// The most branches of one matcher. Each may nest the expression one level deeper.
const BRANCHES_MAX: usize = 128;

/// The requests that a matcher allows. Those that it does not match are denied.
pub(super) fn allowed(matcher: Field<'_>, inputs: &Inputs) -> Expr {
    let Some(branches) = branches(matcher, inputs).filter(|it| it.len() <= BRANCHES_MAX) else {
        return inputs.or_unknown(matcher, None);
    };
    let fallback = matcher.get("on_no_match");
    let mut allowed = fallback.map_or_else(|| Expr::constant(false), |it| outcome(it, inputs));
    for (predicate, on_match) in branches.into_iter().rev() {
        let outcome = outcome(on_match, inputs);
        allowed = if outcome == Expr::constant(true) {
            Expr::any([predicate, allowed])
        } else if outcome == Expr::constant(false) {
            let denied = match allowed == Expr::constant(true) {
                true => predicate,
                false => Expr::any([predicate, allowed.negated_if(true)]),
            };
            // The outer negation is kept even if it is double: it selects a `deny` list.
            Expr::Not(Box::new(denied))
        } else {
            let otherwise = vec![predicate.clone().negated_if(true), allowed];
            Expr::any([Expr::All(vec![predicate, outcome]), Expr::All(otherwise)])
        };
    }
    allowed
}

/// Each predicate with its `OnMatch`, in the order of precedence.
fn branches<'a>(matcher: Field<'a>, inputs: &Inputs) -> Option<Vec<(Expr, Field<'a>)>> {
    let Some(tree) = matcher.get("matcher_tree") else {
        let branch =
            |it: Field<'a>| Some((predicate(it.get("predicate")?, inputs), it.get("on_match")?));
        return (matcher
            .list("matcher_list.matchers")
            .into_iter()
            .map(branch))
        .collect();
    };
    let input = Extension::of(tree.get("input")?);
    if let Some(custom) = tree.get("custom_match") {
        return address_branches(&input, Extension::of(custom).config?, inputs);
    }
    let (map, test): (_, fn(String) -> Test) = match tree.at("exact_match_map.map") {
        Some(map) => (map, Test::Exact),
        None => (tree.at("prefix_match_map.map")?, Test::Prefix),
    };
    let mut entries = map.entries();
    entries.sort_by_key(|(key, _)| Reverse(key.len()));
    let branch = |(key, on_match): (&str, Field<'a>)| {
        let condition = value_test(&input, test(key.to_owned()), on_match, inputs);
        (inputs.or_unknown(on_match, condition), on_match)
    };
    Some(entries.into_iter().map(branch).collect())
}

/// The branches of an `IPMatcher`, in which the longest prefix wins.
fn address_branches<'a>(
    input: &Extension<'_>,
    config: Field<'a>,
    inputs: &Inputs,
) -> Option<Vec<(Expr, Field<'a>)>> {
    let mut branches = Vec::new();
    for matcher in config.list("range_matchers") {
        matcher.same_all(&["exclusive"]);
        for range in matcher.list("ranges") {
            let length = range.number_of("prefix_len");
            branches.push((
                length,
                address_test(input, range, inputs)?,
                matcher.get("on_match")?,
            ));
        }
    }
    branches.sort_by_key(|(length, ..)| Reverse(*length));
    Some(
        (branches
            .into_iter()
            .map(|(_, test, on_match)| (test, on_match)))
        .collect(),
    )
}

fn outcome(on_match: Field<'_>, inputs: &Inputs) -> Expr {
    let decision = || {
        if enabled(on_match, "keep_matching").is_some() {
            return None;
        }
        if let Some(nested) = on_match.get("matcher") {
            // Without its own fallback, what follows depends on the version of Envoy.
            return nested.has("on_no_match").then(|| allowed(nested, inputs));
        }
        let action = Extension::of(on_match.get("action")?).config?;
        action.same_all(&["name"]);
        match action.keyword_of("action").as_deref() {
            None | Some("ALLOW" | "0" | "LOG" | "2") => Some(Expr::constant(true)),
            Some("DENY" | "1") => Some(Expr::constant(false)),
            Some(_) => None,
        }
    };
    inputs.or_unknown(on_match, decision())
}

fn predicate(field: Field<'_>, inputs: &Inputs) -> Expr {
    let parts = |list: Field<'_>| -> Vec<Expr> {
        let items = list.list("predicate").into_iter();
        items.map(|it| predicate(it, inputs)).collect()
    };
    if let Some(list) = field.get("and_matcher") {
        Expr::All(parts(list))
    } else if let Some(list) = field.get("or_matcher") {
        Expr::any(parts(list))
    } else if let Some(inner) = field.get("not_matcher") {
        predicate(inner, inputs).negated_if(true)
    } else {
        inputs.or_unknown(field, single_predicate(field, inputs))
    }
}

fn single_predicate(field: Field<'_>, inputs: &Inputs) -> Option<Expr> {
    let single = field.get("single_predicate")?;
    let input = Extension::of(single.get("input")?);
    if let Some(value) = single.get("value_match") {
        return value_test(&input, Test::read(value)?, single, inputs);
    }
    let custom = Extension::of(single.get("custom_match")?);
    let config = custom.config.filter(|_| custom.kind == "Ip")?;
    config.same_all(&["stat_prefix"]);
    let ranges = config.list("cidr_ranges").into_iter();
    let ranges = ranges.map(|range| address_test(&input, range, inputs));
    Some(Expr::any(ranges.collect::<Option<Vec<_>>>()?))
}

fn value_test(
    input: &Extension<'_>,
    test: Test,
    origin: Field<'_>,
    inputs: &Inputs,
) -> Option<Expr> {
    match (input.kind.as_str(), test) {
        ("HttpRequestHeaderMatchInput", test) => inputs.on_request(|| {
            let expr = header::expr_of(Header::new(text(input.config?, "header_name")?, test));
            Some(header::report_unsupported(origin, expr, inputs.impact))
        }),
        ("DestinationPortInput", Test::Exact(port)) => {
            let port: u16 = port.parse().ok()?;
            inputs.port_in(u64::from(port)..u64::from(port) + 1)
        }
        ("UriSanInput", test @ (Test::Exact(_) | Test::Prefix(_))) => inputs.identity(test),
        _ => None,
    }
}

fn address_test(input: &Extension<'_>, range: Field<'_>, inputs: &Inputs) -> Option<Expr> {
    let is_source = matches!(&*input.kind, "SourceIPInput" | "DirectSourceIPInput");
    is_source.then(|| inputs.client_in(range, true))?
}
