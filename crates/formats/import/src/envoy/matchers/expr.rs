//! Boolean expressions over conditions, and their rewriting as a list of Skein's rules.
//!
//! What Skein cannot express is rounded in the direction that the caller chooses, so that an allow
//! rule never grows and a deny rule never shrinks.

use proxy_config::Pattern;
use serde_json::Value;

use super::conditions::{Condition, Conditions};
use super::path::{Overlap, Path};

/// The most rules that an expression becomes, which is the limit of an `authorize` list.
const RULES_MAX: usize = 1000;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Expr {
    All(Vec<Self>),
    Any(Vec<Self>),
    Not(Box<Self>),
    Is(Condition),
    /// An unsupported condition. It matches some of the requests that the inner one matches.
    Within(Box<Self>),
}

/// Which way the result errs if it cannot be exact.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rounding {
    Narrower,
    Wider,
}

/// Alternatives, of which a request must match one.
#[derive(Debug)]
pub(crate) struct Rules {
    pub(crate) list: Vec<Rule>,
    pub(crate) is_exact: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Rule {
    pub(crate) conditions: Conditions,
    pub(crate) unless: Option<Condition>,
}

impl Rule {
    pub(crate) fn to_json(&self) -> Value {
        let mut json = self.conditions.to_json();
        if let Some(unless) = &self.unless {
            json["unless"] = Conditions::of(unless.clone()).to_json();
        }
        json
    }
}

impl Expr {
    pub(crate) fn constant(value: bool) -> Self {
        match value {
            true => Self::All(Vec::new()),
            false => Self::Any(Vec::new()),
        }
    }

    pub(crate) fn unknown() -> Self {
        Self::Within(Box::new(Self::constant(true)))
    }

    pub(crate) fn path(path: Path) -> Self {
        match path {
            Path::Any => Self::constant(true),
            path => Self::Is(Condition::Path(path)),
        }
    }

    /// Like `Any`, but joins the conditions that fit in one list, such as address ranges.
    pub(crate) fn any(parts: impl IntoIterator<Item = Self>) -> Self {
        let mut joined: Vec<Self> = Vec::new();
        let flattened = parts.into_iter().flat_map(|part| match part {
            Self::Any(parts) => parts,
            part => vec![part],
        });
        for part in flattened {
            let absorbs = |earlier: &mut Self| match (earlier, &part) {
                (Self::Is(earlier), Self::Is(added)) => earlier.absorb(added),
                _ => false,
            };
            if !joined.iter_mut().any(absorbs) {
                joined.push(part);
            }
        }
        match joined.len() {
            1 => joined.remove(0),
            _ => Self::Any(joined),
        }
    }

    pub(crate) fn negated_if(self, negate: bool) -> Self {
        match self {
            expr if !negate => expr,
            Self::Not(inner) => *inner,
            expr => Self::Not(Box::new(expr)),
        }
    }

    pub(crate) fn rules(&self, rounding: Rounding) -> Rules {
        let mut rewriter = Rewriter {
            rounding,
            is_exact: true,
        };
        Rules {
            list: rewriter.rules(self, false),
            is_exact: rewriter.is_exact,
        }
    }
}

struct Rewriter {
    rounding: Rounding,
    is_exact: bool,
}

impl Rewriter {
    fn rules(&mut self, expr: &Expr, negate: bool) -> Vec<Rule> {
        match (expr, negate) {
            (Expr::Not(inner), _) => self.rules(inner, !negate),
            (Expr::Is(condition), false) => vec![Rule {
                conditions: Conditions::of(condition.clone()),
                unless: None,
            }],
            (Expr::Is(condition), true) => vec![Rule {
                conditions: Conditions::default(),
                unless: Some(condition.clone()),
            }],
            (Expr::Within(bound), _) => {
                self.is_exact = false;
                match (self.rounding == Rounding::Wider) != negate {
                    true => self.rules(bound, negate),
                    false => self.rules(&Expr::constant(false), negate),
                }
            }
            (Expr::Any(parts), false) | (Expr::All(parts), true) => {
                let rules = parts.iter().flat_map(|it| self.rules(it, negate));
                let rules: Vec<_> = rules.collect();
                match rules.contains(&Rule::default()) {
                    true => vec![Rule::default()],
                    false => self.limited(rules),
                }
            }
            (Expr::All(parts), false) | (Expr::Any(parts), true) => {
                let mut rules = vec![Rule::default()];
                for part in parts {
                    let others = self.rules(part, negate);
                    rules = self.product(&rules, &others);
                }
                rules
            }
        }
    }

    fn product(&mut self, ours: &[Rule], theirs: &[Rule]) -> Vec<Rule> {
        if ours.len() * theirs.len() > RULES_MAX {
            return self.rounded(ours.to_vec());
        }
        let mut rules = Vec::new();
        for one in ours {
            for other in theirs {
                rules.extend(self.both(one, other));
            }
        }
        self.limited(rules)
    }

    fn both(&mut self, one: &Rule, other: &Rule) -> Vec<Rule> {
        let conditions = match one.conditions.and(&other.conditions) {
            Overlap::Exactly(conditions) => conditions,
            Overlap::Empty => return Vec::new(),
            Overlap::Inexpressible => return self.rounded(vec![one.clone()]),
        };
        let rule = |conditions, unless| Rule { conditions, unless };
        let (Some(first), Some(second)) = (&one.unless, &other.unless) else {
            let unless = one.unless.as_ref().or(other.unless.as_ref());
            return vec![rule(conditions, unless.cloned())];
        };
        if let Some(either) = either(first, second) {
            return vec![rule(conditions, Some(either))];
        }
        // A rule has one exception, but a header's complement can be an ordinary condition.
        let ((Condition::Header(header), kept) | (kept, Condition::Header(header))) =
            (first, second)
        else {
            return self.rounded(vec![rule(conditions, Some(first.clone()))]);
        };
        let alternatives = header.complement().into_iter().map(Condition::Header);
        let alternatives =
            alternatives.filter_map(|it| match conditions.and(&Conditions::of(it)) {
                Overlap::Exactly(conditions) => Some(rule(conditions, Some(kept.clone()))),
                Overlap::Empty | Overlap::Inexpressible => None,
            });
        alternatives.collect()
    }

    fn limited(&mut self, rules: Vec<Rule>) -> Vec<Rule> {
        match rules.len() > RULES_MAX {
            true => self.rounded(vec![Rule::default()]),
            false => rules,
        }
    }

    /// Replaces rules that cannot be written, and that match no more than `wider`.
    fn rounded(&mut self, wider: Vec<Rule>) -> Vec<Rule> {
        self.is_exact = false;
        match self.rounding {
            Rounding::Wider => wider,
            Rounding::Narrower => Vec::new(),
        }
    }
}

fn either(one: &Condition, other: &Condition) -> Option<Condition> {
    match (one, other) {
        _ if one == other => Some(one.clone()),
        (Condition::Path(one), Condition::Path(other)) => {
            // A flag such as `(?i)` must not reach the other alternative.
            let grouped = |path: &Path| match path.regex() {
                regex if regex.contains("(?") => format!("(?:{regex})"),
                regex => regex,
            };
            let regex = format!("{}|{}", grouped(one), grouped(other));
            let is_valid = regex.parse::<Pattern>().is_ok();
            is_valid.then_some(Condition::Path(Path::Regex(regex)))
        }
        _ => {
            let mut both = one.clone();
            both.absorb(other).then_some(both)
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;
    use crate::envoy::matchers::conditions::Header;
    use crate::envoy::matchers::text::Test;

    struct Request {
        path: &'static str,
        method: String,
        header: Option<&'static str>,
        client: String,
        /// What an unsupported condition would say.
        unknown: bool,
    }

    impl Request {
        fn meets(&self, condition: &Condition) -> bool {
            match condition {
                // Only alternatives of prefixes occur, and compiling them would be slow.
                Condition::Path(path) => (path.regex().split('|'))
                    .any(|prefix| self.path.starts_with(prefix.trim_end_matches(".*"))),
                Condition::Methods(methods) => methods.contains(&self.method),
                Condition::ClientIps(clients) => clients.contains(&self.client),
                Condition::Header(Header { test, invert, .. }) => match self.header {
                    Some(value) => test.matches(value) != *invert,
                    None => *test == Test::Present && *invert,
                },
                _ => unreachable!(),
            }
        }

        fn satisfies(&self, expr: &Expr) -> bool {
            match expr {
                Expr::All(parts) => parts.iter().all(|part| self.satisfies(part)),
                Expr::Any(parts) => parts.iter().any(|part| self.satisfies(part)),
                Expr::Not(inner) => !self.satisfies(inner),
                Expr::Is(condition) => self.meets(condition),
                Expr::Within(bound) => self.unknown && self.satisfies(bound),
            }
        }

        fn matches(&self, rules: &Rules) -> bool {
            rules.list.iter().any(|rule| {
                rule.conditions.0.iter().all(|it| self.meets(it))
                    && !rule.unless.as_ref().is_some_and(|it| self.meets(it))
            })
        }
    }

    fn expressions() -> impl Strategy<Value = Expr> {
        let list = |text: &str| text.split(' ').map(str::to_owned).collect();
        let header = |test| Header::new("x", test);
        let conditions = [
            Condition::Path(Path::Prefix("/a".into())),
            Condition::Path(Path::Prefix("/ab".into())),
            Condition::Path(Path::Prefix("/c".into())),
            Condition::Methods(list("GET")),
            Condition::Methods(list("GET PUT")),
            Condition::ClientIps(list("1")),
            Condition::ClientIps(list("2")),
            Condition::Header(header(Test::Present)),
            Condition::Header(header(Test::Exact("1".into()))),
            Condition::Header(header(Test::Exact("2".into())).inverted()),
        ];
        let mut leaves: Vec<_> = conditions.into_iter().map(Expr::Is).collect();
        leaves.push(Expr::Within(Box::new(leaves[0].clone())));
        proptest::sample::select(leaves).prop_recursive(4, 16, 3, |inner| {
            let parts = proptest::collection::vec(inner.clone(), 0..4);
            prop_oneof![
                parts.clone().prop_map(Expr::All),
                parts.prop_map(Expr::any),
                inner.prop_map(|expr| expr.negated_if(true)),
            ]
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: RngSeed::Fixed(35),
            failure_persistence: None,
            ..ProptestConfig::with_cases(500)
        })]

        #[test]
        fn rules_are_exact_or_err_only_in_the_chosen_direction(expr in expressions()) {
            let (narrow, wide) = (expr.rules(Rounding::Narrower), expr.rules(Rounding::Wider));
            for index in 0..4 * 3 * 4 * 3 * 2 {
                let request = Request {
                    path: ["/", "/a", "/ab", "/c"][index % 4],
                    method: ["GET", "PUT", "POST"][index / 4 % 3].to_owned(),
                    header: [None, Some("1"), Some("2"), Some("3")][index / 12 % 4],
                    client: (index / 48 % 3).to_string(),
                    unknown: index >= 144,
                };
                let expected = request.satisfies(&expr);
                let (least, most) = (request.matches(&narrow), request.matches(&wide));
                prop_assert!(least == expected || (!least && !narrow.is_exact), "{narrow:?}");
                prop_assert!(most == expected || (most && !wide.is_exact), "{wide:?}");
            }
        }
    }
}
