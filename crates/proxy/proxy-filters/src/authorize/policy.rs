//! Evaluates the rules of the `authorize` filter.

#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::net::IpAddr;

use proxy_config::HeaderCondition;
use proxy_config::filter::authorize::{
    Authorize, ClaimCondition, IdentityPattern, NamedRule, Rule,
};
use proxy_config::filter::credentials::CredentialPolicy;
use serde_json::Value;
use tls::PeerIdentity;

use crate::api::request::Request;
use crate::facts::{Facts, Live, and, any};

/// The claims whose value is a list separated by spaces (RFC 8693, 4.2).
const SPACE_SEPARATED: [&str; 2] = ["scope", "scp"];

const NOT_ALLOWED: &str = "no allow rule matches";
pub(crate) const UNKNOWN_CLAIM: &str = "a rule needs a claim that is held elsewhere or was dropped";

/// The name of the rule that denies a request, or a connection if `request` is `None`.
pub(super) fn denial<'a>(
    settings: &'a Authorize,
    client: IpAddr,
    request: Option<&dyn Request>,
) -> Option<&'a str> {
    // Of real traffic, only a withheld claim is unknown.
    decide(settings, &Live { client, request }).unwrap_or(Some(UNKNOWN_CLAIM))
}

/// The same for any facts. `None` if it depends on an unknown one.
pub(crate) fn decide<'a>(settings: &'a Authorize, facts: &impl Facts) -> Option<Option<&'a str>> {
    let mut passes = Some(true);
    for named in &settings.deny {
        match matches(&named.rule, facts) {
            Some(true) => return Some(Some(&named.name)),
            Some(false) => {}
            None => passes = None,
        }
    }
    let is_allowed = and(passes, settings.allow.as_deref(), |rules| {
        any(rules.iter().map(|it| matches(&it.rule, facts)))
    })?;
    Some((!is_allowed).then_some(NOT_ALLOWED))
}

/// Whether a denied request without a user might be allowed with the headers of a `login`.
pub(super) fn may_allow_after_login(
    settings: &Authorize,
    request: &dyn Request,
    login: &CredentialPolicy,
) -> bool {
    let result = |named: &NamedRule| matches_after_login(&named.rule, request, login);
    let is_anonymous = request.log().user.is_none();
    is_anonymous
        && settings.deny.iter().all(|rule| result(rule) != Some(true))
        && settings
            .allow
            .as_ref()
            .is_none_or(|rules| rules.iter().any(|rule| result(rule) != Some(false)))
}

/// `None` if that depends on the user.
fn matches_after_login(
    rule: &Rule,
    request: &dyn Request,
    login: &CredentialPolicy,
) -> Option<bool> {
    let is_unknown = |header: &HeaderCondition| {
        login
            .trusted_headers
            .iter()
            .any(|name| name.as_str() == &*header.name)
            || (login.forwards && &*header.name == "authorization")
    };
    let mut known = rule.request.as_ref().map(Cow::Borrowed).unwrap_or_default();
    let depends_on_user = known.headers.iter().any(is_unknown);
    if depends_on_user {
        let others = known.headers.iter().filter(|it| !is_unknown(it));
        known.to_mut().headers = others.cloned().collect();
    }
    if !matches_client(rule, &Live::new(request))? || !request.matches(&known) {
        return Some(false);
    }
    match &rule.unless {
        Some(exception) if matches_after_login(exception, request, login)? => Some(false),
        _ => (!depends_on_user).then_some(true),
    }
}

pub(crate) fn matches(rule: &Rule, facts: &impl Facts) -> Option<bool> {
    let result = and(matches_client(rule, facts), rule.request.as_ref(), |it| {
        facts.meets(it)
    });
    and(result, rule.unless.as_deref(), |it| {
        Some(!matches(it, facts)?)
    })
}

/// The conditions on the client's address, certificate and token.
fn matches_client(rule: &Rule, facts: &impl Facts) -> Option<bool> {
    let mut result = and(Some(true), rule.client_ips.as_ref(), |it| {
        Some(it.contains(facts.client()?))
    });
    result = and(result, rule.identities.as_deref(), |patterns| {
        let peer = facts.identity()?;
        Some(peer.is_some_and(|peer| patterns.iter().any(|it| has_identity(peer, it))))
    });
    for condition in &rule.claims {
        result = and(result, Some(condition), |it| {
            Some(has_claim(facts.claim(&it.name)?, it))
        });
    }
    result
}

fn has_identity(peer: &PeerIdentity, pattern: &IdentityPattern) -> bool {
    let (mut uris, mut names) = (peer.uri_sans.iter(), peer.dns_sans.iter());
    match pattern {
        IdentityPattern::Any => true,
        IdentityPattern::Uri(expected) => uris.any(|uri| **uri == **expected),
        IdentityPattern::UriPrefix(prefix) => uris.any(|uri| uri.starts_with(&**prefix)),
        IdentityPattern::Dns(expected) => names.any(|name| name.eq_ignore_ascii_case(expected)),
        IdentityPattern::DnsSuffix(suffix) => names.any(|name| {
            let end = name.get(name.len().saturating_sub(suffix.len())..);
            end.is_some_and(|end| end.eq_ignore_ascii_case(suffix))
        }),
        IdentityPattern::Subject(expected) => peer.subject.as_deref() == Some(expected),
    }
}

fn has_claim(claim: Option<&Value>, condition: &ClaimCondition) -> bool {
    let is_accepted = |text: &str| condition.values.iter().any(|value| **value == *text);
    let is_accepted_scalar = |value: &Value| match value {
        Value::String(text) => is_accepted(text),
        Value::Bool(_) | Value::Number(_) => is_accepted(&value.to_string()),
        Value::Null | Value::Array(_) | Value::Object(_) => false,
    };
    match claim {
        None => false,
        Some(Value::Array(values)) => values.iter().any(is_accepted_scalar),
        Some(Value::String(text)) if SPACE_SEPARATED.contains(&&*condition.name) => {
            is_accepted(text) || text.split(' ').any(is_accepted)
        }
        Some(value) => is_accepted_scalar(value),
    }
}
