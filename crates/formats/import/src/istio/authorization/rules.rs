//! The rules of an AuthorizationPolicy, and their translation where Skein has fewer conditions.
//!
//! What cannot be expressed fails closed: an allow rule loses the value, or else the whole
//! alternative, and a deny rule loses the condition and so denies more.

use serde_json::json;

use crate::field::Field;
use crate::finding::Impact::{Routing, Security};
use crate::kubernetes::read::{Map, required, text, unknown_fields};
use crate::value::unique;

/// The most Skein rules that one alternative may expand to.
const EXPANSION_MAX: usize = 256;
/// The fields of `source` and `operation`, by the key that `when` has for the same attribute.
const FIELDS: [(&str, &str); 11] = [
    ("principals", "source.principal"),
    ("service_accounts", "source.serviceAccount"),
    ("namespaces", "source.namespace"),
    ("trust_domains", "source.trustDomain"),
    ("request_principals", "request.auth.principal"),
    ("ip_blocks", "source.ip"),
    ("remote_ip_blocks", "remote.ip"),
    ("hosts", "request.host"),
    ("ports", "destination.port"),
    ("methods", "request.method"),
    ("paths", "request.path"),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Effect {
    Allow,
    Deny,
}

/// Holds if the attribute matches one of the values or, when negated, none.
#[derive(Debug, Clone)]
pub(super) struct Condition<'a> {
    pub(super) field: Field<'a>,
    pub(super) attribute: &'a str,
    pub(super) values: Vec<&'a str>,
    pub(super) is_negated: bool,
}

/// Conditions that must all hold.
pub(super) type Alternative<'a> = Vec<Condition<'a>>;

/// The alternatives of all rules: one for each pair of a source and an operation.
pub(super) fn alternatives(spec: Field<'_>) -> Vec<Alternative<'_>> {
    let mut all = Vec::new();
    for rule in spec.list("rules") {
        let mut common = unknown_conditions(rule, &["from", "to", "when"]);
        for item in rule.list("when") {
            let key = required(item, "key", text(item, "key")).unwrap_or_default();
            common.extend(conditions(item, "values", key));
            common.extend(unknown_conditions(item, &["key", "values", "not_values"]));
        }
        let targets = side(rule, "to", "operation");
        for source in side(rule, "from", "source") {
            all.extend(
                targets
                    .iter()
                    .map(|target| [&source[..], target, &common].concat()),
            );
        }
    }
    all
}

fn side<'a>(rule: Field<'a>, list: &str, name: &str) -> Vec<Alternative<'a>> {
    let read = |item: Field<'a>| {
        let mut found = unknown_conditions(item, &[name]);
        if let Some(inner) = item.get(name) {
            found.extend(
                FIELDS
                    .iter()
                    .flat_map(|(name, key)| conditions(inner, name, key)),
            );
            let names = FIELDS.map(|(name, _)| name);
            let negated = names.map(|name| format!("not_{name}"));
            let known: Vec<_> = negated.iter().map(String::as_str).chain(names).collect();
            found.extend(unknown_conditions(inner, &known));
        }
        found
    };
    match rule.list(list) {
        items if items.is_empty() => vec![Vec::new()],
        items => items.into_iter().map(read).collect(),
    }
}

/// The conditions in the field `name` and in its negation.
fn conditions<'a>(parent: Field<'a>, name: &str, attribute: &'a str) -> Vec<Condition<'a>> {
    let read = |(field, is_negated): (Option<Field<'a>>, bool)| {
        let values: Vec<_> = field?.items().into_iter().filter_map(Field::text).collect();
        (!values.is_empty()).then_some(Condition {
            field: field?,
            attribute,
            values,
            is_negated,
        })
    };
    let fields = [
        (parent.get(name), false),
        (parent.get(&format!("not_{name}")), true),
    ];
    fields.into_iter().filter_map(read).collect()
}

/// A misspelled or newer field is a condition too, and ignoring it would widen an allow rule.
fn unknown_conditions<'a>(parent: Field<'a>, known: &[&str]) -> Vec<Condition<'a>> {
    let condition = |field| Condition {
        field,
        attribute: "",
        values: vec![""],
        is_negated: false,
    };
    unknown_fields(parent, known)
        .into_iter()
        .map(condition)
        .collect()
}

/// Expresses conditions in one kind of Skein rule.
pub(super) trait Dialect<'a> {
    /// The fields of a rule that matches `value`. Lists are merged with those of the other values.
    /// The error says why there are none.
    fn value(
        &mut self,
        condition: &Condition<'a>,
        value: &'a str,
        effect: Effect,
    ) -> Result<Map, String>;

    /// The fields of a rule that matches none of the condition's values.
    fn negation(&mut self, condition: &Condition<'a>, effect: Effect) -> Result<Map, String>;

    /// Adds the fields of `other` to `rule`, so that both must hold. Returns whether any request
    /// still matches, or `None` if one rule cannot have both.
    fn combine(&self, rule: &mut Map, other: &Map) -> Option<bool>;
}

/// The Skein rules for a policy.
pub(super) fn translate<'a>(
    alternatives: &[Alternative<'a>],
    effect: Effect,
    dialect: &mut impl Dialect<'a>,
) -> Vec<Map> {
    let mut all = Vec::new();
    for alternative in alternatives {
        let mut rules = vec![Map::new()];
        for condition in alternative {
            let narrowed =
                options(condition, effect, dialect).and_then(|it| narrow(&rules, &it, dialect));
            match (narrowed, effect) {
                (Ok(narrowed), _) => rules = narrowed,
                (Err(reason), Effect::Allow) => {
                    condition
                        .field
                        .dropped(Routing, &format!("{reason}, so this rule allows nothing"));
                    rules.clear();
                }
                (Err(reason), Effect::Deny) => {
                    condition.field.dropped(
                        Security,
                        &format!("{reason}, so this rule ignores the condition and denies more"),
                    );
                }
            }
        }
        all.extend(rules);
    }
    unique(all)
}

/// The partial rules of which one must match for the condition to hold.
fn options<'a>(
    condition: &Condition<'a>,
    effect: Effect,
    dialect: &mut impl Dialect<'a>,
) -> Result<Vec<Map>, String> {
    if condition.is_negated {
        return Ok(vec![dialect.negation(condition, effect)?]);
    }
    let (mut options, mut reasons) = (Vec::<Map>::new(), Vec::new());
    for value in &condition.values {
        match dialect.value(condition, value, effect) {
            Ok(option) => add_option(&mut options, option),
            Err(reason) => reasons.push(reason),
        }
    }
    if let Some(reason) = reasons
        .first()
        .filter(|_| effect == Effect::Deny || options.is_empty())
    {
        return Err(reason.clone());
    }
    for reason in reasons {
        condition
            .field
            .differs(Routing, &format!("{reason}, so this value allows nothing"));
    }
    Ok(options)
}

/// Joins options that are lists of alternatives for the same field. `headers` is not one.
pub(super) fn add_option(options: &mut Vec<Map>, option: Map) {
    if let Some((key, list)) = option.iter().next().filter(|(key, _)| *key != "headers")
        && let Some(more) = list.as_array()
        && let Some(known) = options
            .iter_mut()
            .find_map(|it| it.get_mut(key)?.as_array_mut())
    {
        *known = unique(known.iter().chain(more).cloned());
    } else {
        options.push(option);
    }
}

fn narrow<'a>(
    rules: &[Map],
    options: &[Map],
    dialect: &impl Dialect<'a>,
) -> Result<Vec<Map>, String> {
    if rules.len() * options.len() > EXPANSION_MAX {
        return Err(format!(
            "its values make more than {EXPANSION_MAX} combinations"
        ));
    }
    let mut narrowed = Vec::new();
    for rule in rules {
        for option in options {
            let mut rule = rule.clone();
            let can_match = dialect.combine(&mut rule, option);
            if can_match.ok_or("a rule cannot have a second condition of this kind")? {
                narrowed.push(rule);
            }
        }
    }
    Ok(narrowed)
}

/// A partial rule with one field.
pub(super) fn only(key: &str, value: serde_json::Value) -> Map {
    Map::from_iter([(key.to_owned(), value)])
}

/// The partial rule for a method, which both kinds of rule write alike.
pub(super) fn method(value: &str) -> Result<Map, String> {
    match value {
        "*" => Ok(Map::new()),
        _ if !value.is_empty()
            && value
                .bytes()
                .all(|byte| byte.is_ascii_uppercase() || byte == b'-') =>
        {
            Ok(only("methods", json!([value])))
        }
        _ => Err(format!("`{value}` is not the name of one method")),
    }
}

/// A condition on the port holds for every request if it lists that of the listener.
pub(super) fn port(condition: &Condition<'_>, port: u16) -> Result<Map, String> {
    match condition.values.contains(&&*port.to_string()) != condition.is_negated {
        true => Ok(Map::new()),
        false => Err("rules cannot match on the port".into()),
    }
}
