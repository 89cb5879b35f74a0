//! Envoy's `RouteMatch`, which becomes the `match` of one or more Skein routes.

use proxy_config::PathText;

use super::conditions::{Condition, Conditions, Header};
use super::expr::{Expr, Rounding, Rule};
use super::header;
use super::path::{Overlap, Path};
use super::spelling::Usage;
use super::text::{Test, escape, regex};
use super::uri_template::UriTemplate;
use crate::envoy::extension::Extension;
use crate::envoy::settings::{check_field, drop_enabled, runtime_percent, text};
use crate::field::Field;
use crate::finding::Impact;

/// What remains of "any method except…", since a route can only list methods.
const KNOWN_METHODS: &str = "GET HEAD POST PUT PATCH DELETE OPTIONS TRACE";
const GRPC_CONTENT_TYPE: &str = r"application/grpc(?:\+.*)?";

/// The requests that meet any of several sets of conditions.
#[derive(Debug, Clone)]
pub(crate) struct Alternatives {
    pub(crate) list: Vec<Conditions>,
    /// Otherwise `list` matches more requests than the original does.
    pub(crate) is_exact: bool,
    /// Whether "any method except…" became a list, which leaves out extension methods.
    pub(crate) lists_methods: bool,
}

#[derive(Debug, Clone)]
pub(crate) struct RouteMatch {
    pub(crate) alternatives: Alternatives,
    pub(crate) matched: Matched,
    /// The share of the matching requests that take the route.
    pub(crate) percent: f64,
}

/// The part of the path that the match covers, and that a rewrite replaces.
#[derive(Debug, Clone)]
pub(crate) enum Matched {
    Whole,
    Prefix {
        text: String,
        /// Finds the prefix at the start of a path.
        pattern: String,
    },
    Template(UriTemplate),
}

impl RouteMatch {
    /// Reads a match. What is unsupported is reported with the usage's impact.
    pub(crate) fn read(matcher: Field<'_>, usage: Usage) -> Self {
        let impact = usage.impact;
        let (path, matched) = path(matcher).unwrap_or_else(|| {
            let why = "Skein cannot match this path; write it in normal form and without a query, \
                       or as a regular expression of at most 1024 bytes without Unicode classes";
            matcher.dropped(impact, why);
            (Expr::unknown(), Matched::Whole)
        });
        let mut parts = vec![path];
        let headers = matcher.list("headers").into_iter();
        parts.extend(headers.map(|it| usage.adapt(header::read(it, impact), it)));
        for parameter in matcher.list("query_parameters") {
            parts.push(query(parameter).unwrap_or_else(|| {
                let why = "Skein cannot evaluate this condition; match a parameter that is present";
                parameter.dropped(impact, why);
                Expr::unknown()
            }));
        }
        if let Some(grpc) = matcher.get("grpc") {
            grpc.same();
            let test = Test::Regex(GRPC_CONTENT_TYPE.to_owned());
            parts.push(header::expr_of(Header::new("content-type", test)));
        }
        let unsupported = ["tls_context", "dynamic_metadata", "filter_state", "cookies"];
        let why = "Skein's routes cannot match on this; use a header condition, or an `authorize` \
                   filter for client certificates and token claims";
        if drop_enabled(matcher, &unsupported, impact, why) {
            parts.push(Expr::unknown());
        }
        let fraction = matcher.get("runtime_fraction");
        Self {
            alternatives: Alternatives::of(matcher, &Expr::All(parts), impact),
            matched,
            percent: fraction.map_or(100.0, runtime_percent),
        }
    }
}

impl Alternatives {
    /// Rewrites the expression that was read from `origin`.
    pub(crate) fn of(origin: Field<'_>, expr: &Expr, impact: Impact) -> Self {
        let rules = expr.rules(Rounding::Wider);
        let mut alternatives = Self {
            list: Vec::new(),
            is_exact: rules.is_exact,
            lists_methods: false,
        };
        for rule in rules.list {
            alternatives.add(rule);
        }
        for conditions in alternatives.list.iter_mut().filter(|it| !it.is_empty()) {
            if let Err(error) = check_field("match", &conditions.to_json()) {
                origin.differs(impact, &format!("Skein rejects this match: {error}"));
                *conditions = Conditions::default();
                alternatives.is_exact = false;
            }
        }
        alternatives
    }

    /// Adds a rule without its exception, which a route cannot have.
    fn add(&mut self, Rule { conditions, unless }: Rule) {
        let complement = match unless {
            None => return self.list.push(conditions),
            Some(Condition::Header(it)) => {
                it.complement().into_iter().map(Condition::Header).collect()
            }
            Some(Condition::Methods(excluded)) => {
                self.lists_methods = true;
                let known = KNOWN_METHODS.split(' ').map(str::to_owned);
                let methods: Vec<_> = known.filter(|it| !excluded.contains(it)).collect();
                Vec::from_iter((!methods.is_empty()).then_some(Condition::Methods(methods)))
            }
            Some(_) => {
                self.is_exact = false;
                return self.list.push(conditions);
            }
        };
        for condition in complement {
            if let Overlap::Exactly(both) = conditions.and(&Conditions::of(condition)) {
                self.list.push(both);
            }
        }
    }
}

fn path(matcher: Field<'_>) -> Option<(Expr, Matched)> {
    let ignores_case = matcher.get("case_sensitive").and_then(Field::flag) == Some(false);
    let flags = if ignores_case { "(?i)" } else { "" };
    let cased = |path: Path| match ignores_case && path != Path::Any {
        true => Expr::path(Path::Regex(format!("(?i){}", path.regex()))),
        false => Expr::path(path),
    };
    let matched = |text: &str| Matched::Prefix {
        text: text.to_owned(),
        pattern: format!("{flags}^{}", escape(text)),
    };
    if let Some(prefix) = matcher.get("prefix") {
        let prefix = prefix.text()?;
        let path = Path::of(Test::Prefix(prefix.to_owned()))?;
        Some((cased(path), matched(prefix)))
    } else if let Some(prefix) = text(matcher, "path_separated_prefix") {
        let is_valid = prefix.parse::<PathText>().is_ok() && !prefix.ends_with('/');
        is_valid.then(|| (cased(Path::Segments(prefix.to_owned())), matched(prefix)))
    } else if let Some(path) = text(matcher, "path") {
        Some((
            cased(Path::of(Test::Exact(path.to_owned()))?),
            Matched::Whole,
        ))
    } else if let Some(it) = matcher.get("safe_regex").or_else(|| matcher.get("regex")) {
        Some((
            Expr::path(Path::of(Test::Regex(regex(it)?))?),
            Matched::Whole,
        ))
    } else if let Some(connect) = matcher.get("connect_matcher") {
        connect.same();
        let methods = Condition::Methods(vec!["CONNECT".to_owned()]);
        Some((Expr::Is(methods), Matched::Whole))
    } else {
        let config = Extension::of(matcher.get("path_match_policy")?).config?;
        let template = UriTemplate::parse(text(config, "path_template")?)?;
        Some((Expr::path(template.path()), Matched::Template(template)))
    }
}

fn query(parameter: Field<'_>) -> Option<Expr> {
    let name = text(parameter, "name")?.to_owned();
    let test = if let Some(string) = parameter.get("string_match") {
        Test::read(string)?
    } else if let Some(value) = text(parameter, "value") {
        match parameter.get("regex").and_then(Field::flag) {
            Some(true) => Test::Regex(value.to_owned()),
            _ => Test::Exact(value.to_owned()),
        }
    } else {
        let is_present = parameter.get("present_match").and_then(Field::flag) != Some(false);
        is_present.then_some(Test::Present)?
    };
    let written = format!("{name}{}", test.regex());
    if written.contains('%') || written.contains(r"\+") {
        let why = "Skein decodes `%` escapes and `+` before it compares, and Envoy does not; write \
                   the decoded value";
        parameter.differs(Impact::Routing, why);
    }
    let test = match test {
        Test::Suffix(_) | Test::Contains(_) => Test::Regex(test.regex()),
        test => test,
    };
    Some(Expr::Is(Condition::Query(name, test)))
}
