//! `authorize`, as one RBAC policy that allows what no `deny` rule matches and an `allow` rule does.

use proxy_config::filter::authorize::{
    Authorize, ClaimCondition, IdentityPattern, NamedRule, Rule,
};
use proxy_config::{Conditions, PathCondition};
use serde_json::{Value, json};

use super::step::{JWT_METADATA, Step, claim_path};
use crate::context::Refusal;
use crate::json::cidr;
use crate::matching::{header_matchers, path_matcher};
use crate::regex;

/// The most dots in a claim's name. Each one doubles the number of ways to read it.
const CLAIM_DOTS_MAX: usize = 5;

pub(super) fn step(settings: &Authorize) -> Result<Step, Refusal> {
    let route = json!({"rbac": rbac(settings)?});
    Ok(Step::new("rbac", "RBAC", json!({})).with_route("RBACPerRoute", route))
}

/// The fields that the HTTP and the network RBAC filter share.
pub(crate) fn rbac(settings: &Authorize) -> Result<Value, Refusal> {
    let Authorize {
        allow,
        deny,
        dry_run,
    } = settings;
    let any_rule = |rules: &[NamedRule], denies: bool| -> Result<Value, Refusal> {
        let principals: Result<_, _> = rules.iter().map(|it| principal(&it.rule, denies)).collect();
        Ok(any_of(principals?))
    };
    let mut required = Vec::new();
    if !deny.is_empty() {
        required.push(json!({"not_id": any_rule(deny, true)?}));
    }
    if let Some(allow) = allow {
        required.push(any_rule(allow, false)?);
    }
    let policy = json!({"permissions": [{"any": true}], "principals": [all_of(required)]});
    let field = if *dry_run { "shadow_rules" } else { "rules" };
    Ok(json!({field: {"action": "ALLOW", "policies": {"authorize": policy}}}))
}

/// If a match `denies` the request, a claim that is held elsewhere matches too.
fn principal(rule: &Rule, denies: bool) -> Result<Value, Refusal> {
    let Rule {
        client_ips,
        identities,
        claims,
        request,
        unless,
    } = rule;
    let mut required = Vec::new();
    if let Some(ranges) = client_ips {
        let ranges = ranges.networks().iter();
        let ranges = ranges.map(|range| json!({"remote_ip": cidr(range)}));
        required.push(any_of(ranges.collect()));
    }
    if let Some(identities) = identities {
        required.push(any_of(identities.iter().map(identity).collect()));
    }
    for condition in claims {
        required.push(claim(condition, denies)?);
    }
    if let Some(conditions) = request {
        required.extend(request_principals(conditions)?);
    }
    if let Some(exception) = unless {
        required.push(json!({"not_id": principal(exception, !denies)?}));
    }
    Ok(all_of(required))
}

fn request_principals(conditions: &Conditions) -> Result<Vec<Value>, Refusal> {
    if !conditions.query.is_empty() {
        let reason = "Envoy's RBAC rules cannot match query parameters";
        return Err(Refusal::new("", reason));
    }
    let headers = header_matchers(conditions)?.into_iter();
    let mut required: Vec<_> = headers.map(|it| json!({"header": it})).collect();
    if !matches!(conditions.path, PathCondition::Any) {
        required.push(json!({"url_path": {"path": path_matcher(&conditions.path)?}}));
    }
    Ok(required)
}

/// Envoy tries one matcher on the URIs, the DNS names and the subject, so each must fit only one.
fn identity(pattern: &IdentityPattern) -> Value {
    let name = match pattern {
        // Without a name, Envoy would accept any TLS client, even one without a certificate.
        IdentityPattern::Any => regex::matcher(".+"),
        IdentityPattern::Uri(text) | IdentityPattern::Subject(text) => json!({"exact": text}),
        IdentityPattern::UriPrefix(prefix) => json!({"prefix": prefix}),
        IdentityPattern::Dns(name) => json!({"exact": name, "ignore_case": true}),
        IdentityPattern::DnsSuffix(suffix) => {
            regex::matcher(&format!("(?i)[^:=]+{}", regex::escape(suffix)))
        }
    };
    json!({"authenticated": {"principal_name": name}})
}

fn claim(condition: &ClaimCondition, denies: bool) -> Result<Value, Refusal> {
    let ClaimCondition { name, values } = condition;
    if name.matches('.').count() > CLAIM_DOTS_MAX {
        let reason = format!("the claim `{name}` has more than {CLAIM_DOTS_MAX} dots");
        return Err(Refusal::new("", reason));
    }
    let mut matchers = Vec::new();
    for value in values {
        matchers.push(json!({"string_match": {"exact": value}}));
        match serde_json::from_str(value) {
            Ok(Value::Bool(value)) => matchers.push(json!({"bool_match": value})),
            Ok(Value::Number(value)) => matchers.push(json!({"double_match": {"exact": value}})),
            _ => {}
        }
    }
    let in_list = matchers
        .iter()
        .map(|it| json!({"list_match": {"one_of": it}}));
    let matchers: Value = matchers.iter().cloned().chain(in_list).collect();
    let principal = |names: Vec<&str>, value: Value| {
        json!({"sourced_metadata": {"metadata_matcher": {
            "filter": JWT_METADATA,
            "path": claim_path(names),
            "value": value,
        }}})
    };
    let mut principals = Vec::new();
    for names in readings(name) {
        if denies {
            let marker = vec!["_claim_names", names[0]];
            principals.push(principal(marker, json!({"present_match": true})));
        }
        principals.push(principal(
            names,
            json!({"or_match": {"value_matchers": matchers}}),
        ));
    }
    if denies && &**name == "groups" {
        principals.push(principal(vec!["hasgroups"], json!({"present_match": true})));
    }
    Ok(any_of(principals))
}

/// The ways to read a claim's name, where each dot either nests or is part of a key.
fn readings(name: &str) -> Vec<Vec<&str>> {
    let mut all = vec![vec![name]];
    for (dot, _) in name.match_indices('.') {
        for mut rest in readings(&name[dot + 1..]) {
            rest.insert(0, &name[..dot]);
            all.push(rest);
        }
    }
    all.retain(|keys| !keys.contains(&""));
    all
}

fn all_of(mut principals: Vec<Value>) -> Value {
    match principals.len() {
        0 => json!({"any": true}),
        1 => principals.remove(0),
        _ => json!({"and_ids": {"ids": principals}}),
    }
}

fn any_of(mut principals: Vec<Value>) -> Value {
    match principals.len() {
        0 => json!({"not_id": {"any": true}}),
        1 => principals.remove(0),
        _ => json!({"or_ids": {"ids": principals}}),
    }
}
