//! Rewrites header conditions so that another spelling of a request cannot evade a refusal.
//!
//! Envoy tests each value of a repeated header, and Skein the values joined by `, `. Envoy may
//! strip the host's port and trailing dot first. Skein tests the host as it was sent, although it
//! ignores both when it chooses the virtual host.

use std::ops::Range;

use proxy_config::Pattern;
use regex_syntax::ParserBuilder;
use regex_syntax::ast::parse::Parser;
use regex_syntax::ast::{AssertionKind, Ast};
use regex_syntax::hir::literal::{ExtractKind, Extractor};

use super::conditions::{Condition, Header};
use super::expr::Expr;
use super::text::{Test, escape};
use crate::envoy::settings::is_on;
use crate::field::Field;
use crate::finding::Impact;

/// What a connection manager removes from the host before anything matches it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Stripping {
    any_port: bool,
    own_port: Option<u64>,
    dot: bool,
}

/// Where conditions are used.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Usage {
    pub(crate) stripping: Stripping,
    /// Whether a match leads to a refusal or a check, so that missing one would admit a request.
    pub(crate) restricts: bool,
    /// The impact of a condition that cannot be converted.
    pub(crate) impact: Impact,
}

impl Stripping {
    pub(crate) fn read(manager: Field<'_>, listener_port: Option<u64>) -> Self {
        Self {
            any_port: is_on(manager, "strip_any_host_port"),
            own_port: listener_port.filter(|_| is_on(manager, "strip_matching_host_port")),
            dot: is_on(manager, "strip_trailing_host_dot"),
        }
    }

    /// An expression for the port that is removed.
    fn port(self) -> Option<String> {
        match self.any_port {
            true => Some(r":\d+".to_owned()),
            false => self.own_port.map(|port| format!(":0*{port}")),
        }
    }

    /// The hosts that pass `test` once they are stripped.
    fn hosts(self, test: &Test) -> Option<Expr> {
        let port = self.port();
        let optional_port = port.as_ref().map(|port| format!("(?:{port})?"));
        let optional_port = optional_port.unwrap_or_default();
        let name = unanchored(test)?;
        if ends_in_name(test) {
            let dot = if self.dot { r"\.?" } else { "" };
            return host_matches(format!("{name}{dot}{optional_port}"));
        }
        // The test could match the ending itself, so each ending needs its own alternative.
        let dotted = self.dot.then_some(r".*\.(?::\d*)?");
        let with_port = port.as_ref().map(|port| format!(".*{port}"));
        let except = |matched: String, excluded: &[Option<&str>]| {
            let mut parts = vec![host_matches(matched)?];
            let excluded: Vec<_> = excluded.iter().flatten().copied().collect();
            if !excluded.is_empty() {
                parts.push(host_matches(excluded.join("|"))?.negated_if(true));
            }
            Some(Expr::All(parts))
        };
        let mut alternatives = vec![except(name.clone(), &[dotted, with_port.as_deref()])?];
        if let Some(port) = port {
            alternatives.push(except(format!("{name}{port}"), &[dotted])?);
        }
        if self.dot {
            alternatives.push(host_matches(format!(r"{name}\.{optional_port}"))?);
        }
        Some(Expr::Any(alternatives))
    }
}

impl Usage {
    /// Rewrites the header conditions of `expr`, which was read from `origin`.
    pub(crate) fn adapt(self, expr: Expr, origin: Field<'_>) -> Expr {
        let each = |parts: Vec<Expr>| parts.into_iter().map(move |it| self.adapt(it, origin));
        match expr {
            Expr::All(parts) => Expr::All(each(parts).collect()),
            Expr::Any(parts) => Expr::Any(each(parts).collect()),
            Expr::Not(inner) => {
                let restricts = !self.restricts;
                Expr::Not(Box::new(Self { restricts, ..self }.adapt(*inner, origin)))
            }
            Expr::Is(Condition::Header(header)) => self.header(header, origin).unwrap_or_else(|| {
                let why = "a header condition cannot be extended to repeated headers, or to hosts \
                           with a port; shorten it, and use `^` and `$` only at its ends";
                origin.differs(self.impact, why);
                Expr::unknown()
            }),
            expr @ (Expr::Is(_) | Expr::Within(_)) => expr,
        }
    }

    fn header(self, mut header: Header, origin: Field<'_>) -> Option<Expr> {
        let must_not_miss = self.restricts != header.invert;
        match header.name.as_str() {
            _ if header.test == Test::Present => {}
            // Envoy keeps this header as one value.
            "x-forwarded-proto" => {}
            "host" if must_not_miss => {
                let why = "a condition on the host also matches it with a trailing dot, and with \
                           any port unless it names one, so that these cannot evade a refusal";
                origin.differs(Impact::Behavior, why);
                header.test = checked(any_spelling(&header.test)?)?;
            }
            "host" if self.stripping != Stripping::default() => {
                return Some(match self.stripping.hosts(&header.test)? {
                    Expr::Is(Condition::Header(hosts)) => Expr::Is(Condition::Header(Header {
                        invert: header.invert,
                        ..hosts
                    })),
                    hosts => hosts.negated_if(header.invert),
                });
            }
            _ if must_not_miss => header.test = any_value(&header.test)?,
            _ => {}
        }
        Some(Expr::Is(Condition::Header(header)))
    }
}

/// A test that a joined list passes if any of its values passes `test`.
fn any_value(test: &Test) -> Option<Test> {
    let value = match test {
        Test::Contains(text) if !text.contains(',') => return Some(test.clone()),
        Test::Regex(_) => unanchored(test)?,
        // RBAC's matchers and older versions of Envoy join the values, without a space.
        literal => literal.regex().replace(',', ", ?"),
    };
    checked(format!("(?:.*, )?{value}(?:, .*)?"))
}

/// An expression for every host that selects the same virtual host as one that passes `test`.
fn any_spelling(test: &Test) -> Option<String> {
    if let Test::Exact(host) = test
        && let Some((name, port)) = host.rsplit_once(':')
        && let Ok(port) = port.parse::<u16>()
    {
        return Some(format!(r"(?i){}\.?:0*{port}", escape(name)));
    }
    let name = unanchored(test)?;
    // The flag would make a negated class match less.
    let flags = if matches!(test, Test::Regex(_)) {
        ""
    } else {
        "(?i)"
    };
    // A dot or zeros cannot be inserted before a port that is part of the test.
    let has_port = name.replace("(?:", "").contains(':');
    let unusual = if has_port { r"|.*(?:\.:|:0)\d*" } else { "" };
    Some(format!(r"{flags}{name}\.?(?::\d*)?{unusual}"))
}

fn checked(regex: String) -> Option<Test> {
    regex
        .parse::<Pattern>()
        .is_ok()
        .then_some(Test::Regex(regex))
}

fn host_matches(regex: String) -> Option<Expr> {
    let header = Header::new("host", checked(regex)?);
    Some(Expr::Is(Condition::Header(header)))
}

/// Whether no match of `test` ends in a port or a dot.
fn ends_in_name(test: &Test) -> bool {
    if let Test::Exact(host) = test {
        return !host.contains(':') && !host.ends_with('.');
    }
    let mut parser = ParserBuilder::new().unicode(false).utf8(false).build();
    parser.parse(&test.regex()).is_ok_and(|parsed| {
        let suffixes = Extractor::new().kind(ExtractKind::Suffix).extract(&parsed);
        suffixes.literals().is_some_and(|suffixes| {
            let mut last = suffixes.iter().map(|it| it.as_bytes().last());
            last.all(|byte| byte.is_some_and(u8::is_ascii_alphabetic))
        })
    })
}

/// The test as an expression that can be part of a longer one. `None` if it has an inner anchor.
fn unanchored(test: &Test) -> Option<String> {
    let mut regex = test.regex();
    if !matches!(test, Test::Regex(_)) {
        return Some(regex);
    }
    let parsed = Parser::new().parse(&regex).ok()?;
    for anchor in anchors(&parsed, true, true)?.into_iter().rev() {
        regex.replace_range(anchor, "");
    }
    Some(format!("(?:{regex})"))
}

/// The positions of the anchors, in order, if all are redundant in a match of the whole value.
fn anchors(ast: &Ast, is_first: bool, is_last: bool) -> Option<Vec<Range<usize>>> {
    let is_empty = |parts: &[Ast]| {
        (parts.iter()).all(|part| matches!(part, Ast::Flags(_) | Ast::Assertion(_)))
    };
    let mut found = Vec::new();
    match ast {
        Ast::Assertion(assertion) => {
            let is_redundant = match assertion.kind {
                AssertionKind::StartLine | AssertionKind::StartText => is_first,
                AssertionKind::EndLine | AssertionKind::EndText => is_last,
                _ => return Some(found),
            };
            let span = assertion.span;
            found.push(is_redundant.then_some(span.start.offset..span.end.offset)?);
        }
        Ast::Group(group) => return anchors(&group.ast, is_first, is_last),
        Ast::Repetition(repetition) => return anchors(&repetition.ast, false, false),
        Ast::Alternation(alternation) => {
            for part in &alternation.asts {
                found.extend(anchors(part, is_first, is_last)?);
            }
        }
        Ast::Concat(concat) => {
            for (index, part) in concat.asts.iter().enumerate() {
                let is_first = is_first && is_empty(&concat.asts[..index]);
                let is_last = is_last && is_empty(&concat.asts[index + 1..]);
                found.extend(anchors(part, is_first, is_last)?);
            }
        }
        _ => {}
    }
    Some(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn regex(text: &str) -> Test {
        Test::Regex(text.to_owned())
    }

    fn holds(expr: &Expr, host: &str) -> bool {
        match expr {
            Expr::All(parts) => parts.iter().all(|part| holds(part, host)),
            Expr::Any(parts) => parts.iter().any(|part| holds(part, host)),
            Expr::Not(inner) => !holds(inner, host),
            Expr::Is(Condition::Header(header)) => header.test.matches(host),
            _ => unreachable!(),
        }
    }

    #[test]
    fn a_list_matches_if_one_of_its_values_does() {
        for test in [
            Test::Exact("guest".into()),
            Test::Prefix("gu".into()),
            Test::Suffix("st".into()),
            Test::Contains("ues".into()),
            regex("(?i)^GUEST$"),
            regex(r"^(^other|\Aguest\z)$"),
        ] {
            let list = any_value(&test).unwrap();
            for value in [
                "guest",
                "guest, guest",
                "a, guest",
                "guest, a",
                "a, guest, b",
            ] {
                assert!(list.matches(value), "{list:?} {value}");
            }
            assert!(!list.matches("a, b"), "{list:?}");
        }
        assert!(
            any_value(&Test::Exact("a,b".into()))
                .unwrap()
                .matches("a, b")
        );
        assert_eq!(any_value(&regex(".*(^|;)guest")), None);
    }

    #[test]
    fn a_refusal_matches_every_spelling_of_its_host() {
        for test in [
            Test::Exact("a.test".into()),
            Test::Exact("a.test:80".into()),
            Test::Suffix(".test:80".into()),
            regex(r"^a\.test$"),
            regex(r"a\.test:80"),
        ] {
            let hosts = Test::Regex(any_spelling(&test).unwrap());
            for host in ["a.test:80", "a.test.:80", "a.test:080"] {
                assert!(hosts.matches(host), "{hosts:?} {host}");
            }
            assert!(!hosts.matches("a.tests:80"), "{hosts:?}");
        }
    }

    #[test]
    fn a_host_matches_exactly_if_it_does_once_it_is_stripped() {
        let tests = [
            Test::Exact("a.test".into()),
            Test::Exact("a.test:80".into()),
            Test::Prefix("a.".into()),
            regex("^.*0$"),
            regex(r"(?i)A\.TEST|b"),
        ];
        for (any_port, own_port, dot) in [
            (true, None, false),
            (true, None, true),
            (false, Some(80), false),
            (false, None, true),
        ] {
            let stripping = Stripping {
                any_port,
                own_port,
                dot,
            };
            for test in &tests {
                let hosts = stripping.hosts(test).unwrap();
                for (host, without_dot, port) in [
                    ("a.test", "a.test", ""),
                    ("a.test", "a.test", ":80"),
                    ("a.test", "a.test", ":90"),
                    ("a.test.", "a.test", ""),
                    ("a.", "a", ""),
                    ("b0", "b0", ":81"),
                ] {
                    let strips_port = any_port || (own_port.is_some() && port == ":80");
                    let name = if dot { without_dot } else { host };
                    let seen = format!("{name}{}", if strips_port { "" } else { port });
                    let sent = format!("{host}{port}");
                    assert_eq!(
                        holds(&hosts, &sent),
                        test.matches(&seen),
                        "{hosts:?} {sent}"
                    );
                }
            }
        }
    }
}
