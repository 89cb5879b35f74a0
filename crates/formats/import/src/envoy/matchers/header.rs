//! Envoy's `HeaderMatcher`, which also matches pseudo-headers such as `:method`.

use proxy_config::{HeaderName, Method, Pattern};

use super::conditions::{Condition, Header};
use super::expr::Expr;
use super::path::Path;
use super::text::{Test, integer_range, regex};
use crate::envoy::settings::{is_on, text};
use crate::field::Field;
use crate::finding::Impact;

const UNSUPPORTED: &str = "Skein cannot evaluate this condition; use a path condition for `:path`, \
    a list for methods, `client_ips` or `identities` for what Envoy reports about the client, and \
    regular expressions of at most 1024 bytes without Unicode classes";

/// Envoy sets these before it matches. Skein would match what the client claims.
const SET_BY_ENVOY: [&str; 4] = [
    "x-envoy-internal",
    "x-envoy-external-address",
    "x-forwarded-for",
    "x-forwarded-client-cert",
];

/// Reads a matcher. An unsupported one is reported with `impact`.
pub(crate) fn read(matcher: Field<'_>, impact: Impact) -> Expr {
    let expr = parse(matcher).map_or_else(Expr::unknown, |header| {
        let matches_empty = header.test.matches("") != header.invert;
        let absent = is_on(matcher, "treat_missing_header_as_empty") && matches_empty;
        let absent = absent && !header.name.starts_with(':') && header.test != Test::Present;
        let absent = absent.then(|| Expr::Is(Condition::Header(Header::absent(&header.name))));
        Expr::any([expr_of(header)].into_iter().chain(absent))
    });
    report_unsupported(matcher, expr, impact)
}

/// Reports `matcher` if its `expr` is not exact.
pub(crate) fn report_unsupported(matcher: Field<'_>, expr: Expr, impact: Impact) -> Expr {
    let positive = match &expr {
        Expr::Not(inner) => inner,
        expr => expr,
    };
    if matches!(positive, Expr::Within(_)) {
        matcher.dropped(impact, UNSUPPORTED);
    }
    expr
}

/// The matcher as it is written, with any pseudo-header's own name.
pub(crate) fn parse(matcher: Field<'_>) -> Option<Header> {
    let mut header = Header::new(text(matcher, "name")?, Test::Present);
    header.invert = is_on(matcher, "invert_match");
    let literal = |name| text(matcher, name).map(str::to_owned);
    let expression = matcher.get("safe_regex_match");
    if let Some(string) = matcher.get("string_match") {
        header.test = Test::read(string)?;
    } else if let Some(expression) = expression.or_else(|| matcher.get("regex_match")) {
        header.test = Test::Regex(regex(expression)?);
    } else if let Some(range) = matcher.get("range_match") {
        let bound = |name| text(range, name).map_or(Some(0), |it| it.parse().ok());
        let expression = integer_range(bound("start")?, bound("end")?)?;
        expression.parse::<Pattern>().ok()?;
        header.test = Test::Regex(expression);
    } else if let Some(present) = matcher.get("present_match") {
        header.invert ^= !present.flag()?;
    } else {
        header.test = (literal("exact_match").map(Test::Exact))
            .or_else(|| literal("prefix_match").map(Test::Prefix))
            .or_else(|| literal("suffix_match").map(Test::Suffix))
            .or_else(|| literal("contains_match").map(Test::Contains))
            .unwrap_or(Test::Present);
    }
    Some(header)
}

pub(crate) fn expr_of(mut header: Header) -> Expr {
    match header.name.as_str() {
        ":method" => return method(&header.test).negated_if(header.invert),
        ":path" => return target(header.test).negated_if(header.invert),
        ":authority" => header.name = "host".to_owned(),
        ":scheme" => header.name = "x-forwarded-proto".to_owned(),
        name if SET_BY_ENVOY.contains(&name) => return Expr::unknown(),
        _ => {}
    }
    match header.name.parse::<HeaderName>() {
        Ok(_) => Expr::Is(Condition::Header(header)),
        Err(_) => Expr::unknown(),
    }
}

fn method(test: &Test) -> Expr {
    let is_canonical = |name: &String| name.parse().is_ok_and(|it: Method| it.as_str() == name);
    let values = match test {
        Test::Present => return Expr::constant(true),
        Test::Regex(regex) if let Some(name) = regex.strip_prefix("(?i)") => {
            Test::Regex(name.to_owned()).values().map(|names| {
                let names = names.iter().map(|name| name.to_ascii_uppercase());
                names.collect()
            })
        }
        test => test.values(),
    };
    let Some(mut methods) = values else {
        return Expr::unknown();
    };
    methods.retain(is_canonical);
    match methods.is_empty() {
        true => Expr::constant(false),
        false => Expr::Is(Condition::Methods(methods)),
    }
}

/// `:path` includes the query, which Skein's path conditions do not see.
fn target(test: Test) -> Expr {
    let is_exact = matches!(test, Test::Exact(_));
    let path = match test {
        Test::Present | Test::Prefix(_) | Test::Exact(_) => Path::of(test),
        _ => None,
    };
    match path {
        Some(path) if is_exact => Expr::Within(Box::new(Expr::path(path))),
        Some(path) => Expr::path(path),
        None => Expr::unknown(),
    }
}
