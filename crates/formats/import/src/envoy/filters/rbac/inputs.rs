//! The properties of a request or connection that RBAC tests, as conditions of `authorize`.

use std::ops::Range;

use serde_json::json;

use crate::envoy::address::network;
use crate::envoy::filters::filter::Downstream;
use crate::envoy::filters::jwt::Payload;
use crate::envoy::matchers::conditions::Condition;
use crate::envoy::matchers::expr::Expr;
use crate::envoy::matchers::spelling::Usage;
use crate::envoy::matchers::text::Test;
use crate::envoy::settings::{check_field, is_on, text};
use crate::field::Field;
use crate::finding::Impact;

/// What a filter can see where it runs.
#[derive(Clone)]
pub(crate) struct Inputs {
    is_http: bool,
    downstream: Downstream,
    payloads: Vec<Payload>,
    /// The impact of a condition that cannot be converted.
    pub(super) impact: Impact,
}

impl Inputs {
    pub(crate) fn of_request(downstream: Downstream, payloads: Vec<Payload>) -> Self {
        Self {
            is_http: true,
            downstream,
            payloads,
            impact: Impact::Security,
        }
    }

    pub(crate) fn of_connection() -> Self {
        Self {
            is_http: false,
            ..Self::of_request(Downstream::default(), Vec::new())
        }
    }

    pub(super) fn reporting(&self, impact: Impact) -> Self {
        Self {
            impact,
            ..self.clone()
        }
    }

    /// How the expression for "is allowed" is used.
    pub(super) fn usage(&self) -> Usage {
        Usage {
            stripping: self.downstream.stripping,
            restricts: false,
            impact: self.impact,
        }
    }

    /// The condition that was read from `field`, or else an unknown one, which is reported.
    pub(super) fn or_unknown(&self, field: Field<'_>, condition: Option<Expr>) -> Expr {
        condition.unwrap_or_else(|| {
            let why = match self.is_http {
                true => {
                    "`authorize` has no such condition, so requests that depend on it are \
                         denied; use the client's address, certificate or token claims, or the \
                         method, path or headers"
                }
                false => {
                    "on connections, `authorize` checks only the client's address, so those \
                          that depend on this condition are denied"
                }
            };
            field.dropped(self.impact, why);
            Expr::unknown()
        })
    }

    /// A condition that needs an HTTP request.
    pub(super) fn on_request(&self, read: impl FnOnce() -> Option<Expr>) -> Option<Expr> {
        self.is_http.then(read)?
    }

    /// `is_peer`: the condition is on the connection's peer, whatever `x-forwarded-for` claims.
    pub(super) fn client_in(&self, range: Field<'_>, is_peer: bool) -> Option<Expr> {
        if is_peer && self.downstream.trusts_forwarded_for {
            let why = "the listener has `trusted_hops`, so `client_ips` would trust \
                       `x-forwarded-for` instead of checking the peer; requests that depend on \
                       this condition are denied";
            range.dropped(self.impact, why);
            return Some(Expr::unknown());
        }
        Some(Expr::Is(Condition::ClientIps(vec![network(range).ok()?])))
    }

    /// Whether the listener's port is in `ports`.
    pub(super) fn port_in(&self, ports: Range<u64>) -> Option<Expr> {
        Some(Expr::constant(ports.contains(&self.downstream.port?)))
    }

    /// A name in the client's certificate.
    pub(super) fn identity(&self, name: Test) -> Option<Expr> {
        let pattern = match name {
            Test::Present => "*".to_owned(),
            Test::Exact(name) if !name.contains('*') => name,
            Test::Prefix(prefix) if prefix.contains("://") => format!("{prefix}*"),
            _ => return None,
        };
        let filter = json!([{"authorize": {"allow": [{"identities": [pattern]}]}}]);
        check_field("filters", &filter).ok()?;
        self.on_request(|| Some(Expr::Is(Condition::Identities(vec![pattern]))))
    }

    /// A `MetadataMatcher` on a claim that a JWT filter has stored.
    pub(super) fn claim(&self, matcher: Field<'_>) -> Option<Expr> {
        text(matcher, "filter").filter(|name| name.ends_with("jwt_authn"))?;
        let path = matcher.list("path").into_iter();
        let path: Vec<_> = path.map(|it| text(it, "key")).collect::<Option<_>>()?;
        let (key, claim) = path.split_first().filter(|(_, claim)| !claim.is_empty())?;
        let payload = self.payloads.iter().find(|payload| payload.key == *key)?;
        let values = claim_values(matcher.get("value")?).filter(|it| !it.is_empty())?;
        let mut matches = Expr::Is(Condition::Claim(claim.join("."), values));
        if !payload.issuers.is_empty() {
            let issuer = Condition::Claim("iss".to_owned(), payload.issuers.clone());
            matches = Expr::All(vec![Expr::Is(issuer), matches]);
        }
        Some(matches.negated_if(is_on(matcher, "invert")))
    }
}

/// The values that a `ValueMatcher` accepts, as a claim itself or as an item of it.
fn claim_values(matcher: Field<'_>) -> Option<Vec<String>> {
    if let Some(string) = matcher.get("string_match") {
        Test::read(string)?.values()
    } else if let Some(flag) = matcher.get("bool_match") {
        Some(vec![flag.flag()?.to_string()])
    } else if let Some(item) = matcher.at("list_match.one_of") {
        claim_values(item)
    } else {
        let parts = matcher.list("or_match.value_matchers").into_iter();
        Some(
            parts
                .map(claim_values)
                .collect::<Option<Vec<_>>>()?
                .concat(),
        )
    }
}
