//! RBAC's `rules`: policies of permissions and principals.

use super::inputs::Inputs;
use crate::envoy::extension::Extension;
use crate::envoy::matchers::expr::Expr;
use crate::envoy::matchers::header;
use crate::envoy::matchers::path::Path;
use crate::envoy::matchers::text::Test;
use crate::envoy::matchers::uri_template::UriTemplate;
use crate::envoy::read::Read;
use crate::envoy::settings::{drop_enabled, number, text};
use crate::field::Field;
use crate::finding::Impact;

/// The requests that the rules allow.
pub(super) fn allowed(rules: Field<'_>, inputs: &Inputs) -> Expr {
    let why = "decisions are in the access log, with the filter and the rule";
    drop_enabled(rules, &["audit_logging_options"], Impact::Telemetry, why);
    let denies = match rules.keyword_of("action").as_deref() {
        None | Some("ALLOW" | "0") => false,
        Some("DENY" | "1") => true,
        Some("LOG" | "2") => {
            let why = "these rules only mark requests for the access log; use its conditions";
            rules.dropped(Impact::Telemetry, why);
            return Expr::constant(true);
        }
        Some(_) => {
            rules.invalid("unknown `action`", "use ALLOW, DENY or LOG");
            return Expr::constant(false);
        }
    };
    let policies = rules
        .get("policies")
        .map(Field::entries)
        .unwrap_or_default();
    let policies = policies.into_iter().map(|(_, it)| policy(it, inputs));
    Expr::any(policies).negated_if(denies)
}

fn policy(policy: Field<'_>, inputs: &Inputs) -> Expr {
    policy.same_all(&["cel_config"]);
    let any = |name| Expr::any(policy.list(name).into_iter().map(|it| rule(it, inputs)));
    let mut parts = vec![any("principals"), any("permissions")];
    let expressions = ["condition", "checked_condition"].into_iter();
    let expressions = expressions.filter_map(|name| policy.get(name));
    parts.extend(expressions.map(|field| inputs.or_unknown(field, None)));
    Expr::All(parts)
}

/// A permission or a principal, whose messages are alike.
fn rule(field: Field<'_>, inputs: &Inputs) -> Expr {
    let either = |one, other| field.at(one).or_else(|| field.at(other));
    let parts = |list: Field<'_>| -> Vec<Expr> {
        list.items()
            .into_iter()
            .map(|it| rule(it, inputs))
            .collect()
    };
    if let Some(list) = either("and_rules.rules", "and_ids.ids") {
        Expr::All(parts(list))
    } else if let Some(list) = either("or_rules.rules", "or_ids.ids") {
        Expr::any(parts(list))
    } else if let Some(inner) = either("not_rule", "not_id") {
        rule(inner, inputs).negated_if(true)
    } else {
        inputs.or_unknown(field, condition(field, inputs))
    }
}

fn condition(field: Field<'_>, inputs: &Inputs) -> Option<Expr> {
    if let Some(any) = field.get("any") {
        any.flag().map(Expr::constant)
    } else if let Some(matcher) = field.get("header") {
        inputs.on_request(|| Some(header::read(matcher, inputs.impact)))
    } else if let Some(path) = field.at("url_path.path") {
        inputs.on_request(|| Some(Expr::path(Path::of(Test::read(path)?)?)))
    } else if let Some(extension) = field.get("uri_template") {
        let template = text(Extension::of(extension).config?, "path_template")?;
        inputs.on_request(|| Some(Expr::path(UriTemplate::parse(template)?.path())))
    } else if let Some(range) = field.get("remote_ip") {
        inputs.client_in(range, false)
    } else if let Some(range) = field
        .get("direct_remote_ip")
        .or_else(|| field.get("source_ip"))
    {
        inputs.client_in(range, true)
    } else if let Some(port) = number(field, "destination_port") {
        inputs.port_in(port..port.saturating_add(1))
    } else if let Some(range) = field.get("destination_port_range") {
        inputs.port_in(number(range, "start").unwrap_or(0)..number(range, "end")?)
    } else if let Some(authenticated) = field.get("authenticated") {
        let name = authenticated.get("principal_name");
        inputs.identity(name.map_or(Some(Test::Present), Test::read)?)
    } else if let Some(sourced) = field.get("sourced_metadata") {
        let source = sourced.keyword_of("metadata_source");
        let is_dynamic = matches!(source.as_deref(), None | Some("DYNAMIC" | "0"));
        inputs.claim(sourced.get("metadata_matcher").filter(|_| is_dynamic)?)
    } else {
        inputs.claim(field.get("metadata")?)
    }
}
