//! Turns a KeyPolicy into the store's rules, and warns about its effect on the existing keys.

use std::cell::LazyCell;
use std::sync::Arc;
use std::time::Instant;

use model::{KEY_POLICY_PREFIX, is_application_key};
use proxy_config::resource::{KeyPolicySpec, Spec, ValueFormat};
use proxy_config::{ConfigSet, Kind, Resource, initial_policy, parse_value};
use proxy_syntax::Diagnostic;
use store_mvcc::{Image, KeyRange};
use store_server::{KeyRules, ValueCheck};

/// The invalid values that are listed for one policy. The rest are counted.
const LISTED_MAX: usize = 20;
/// A longer key is truncated in a warning.
const KEY_BYTES_MAX: usize = 256;
/// Under `format: json`, the usual mistake is a string without quotes.
const QUOTE_REMEDY: &str = "put text in double quotes, or pass `--values json` to `skein kv apply`";

/// The warnings about the policies that a change adds, edits or removes. They quote keys and
/// values, so only root may see them. It blocks, but starts no check after `deadline`.
pub fn warnings(
    image: &Image,
    before: &ConfigSet,
    after: &ConfigSet,
    deadline: Instant,
) -> Vec<Diagnostic> {
    let mut warnings = Vec::new();
    for id in after
        .changed_since(before)
        .filter(|id| id.kind == Kind::KeyPolicy)
    {
        let [old, new] = [before, after].map(|set| spec_of(set.resource(&id)?));
        let mut texts = Vec::new();
        if let Some(old) = old.filter(|it| it.history.is_some() && !has_history(after, &it.prefix))
        {
            let keys = match old.prefix.as_str() {
                "" => "keys without another policy".to_owned(),
                prefix => format!("`{prefix}`"),
            };
            texts.push(format!(
                "the history of {keys} will be deleted in 24 hours; apply the previous policy \
                 before then to keep it"
            ));
        }
        if let Some(old) = old.filter(|it| it.values.is_some() && !has_json(after, &it.prefix)) {
            texts.push(format!(
                "programs will read the values of `{}` as text, so `false` arrives as \"false\"; \
                 keep `values: json` unless they expect that",
                old.prefix
            ));
        }
        if let Some(new) = new.filter(|it| old != Some(*it)) {
            texts.extend(examine(image, new, deadline));
        }
        warnings.extend(
            texts
                .iter()
                .map(|it| Diagnostic::new(id.to_string(), "", it)),
        );
    }
    warnings
}

/// The rules of a stored policy. One that this version cannot use refuses every value.
pub(crate) fn rules(stored: &[u8]) -> KeyRules {
    let resource = parse(stored);
    let Some(spec) = resource.as_ref().and_then(spec_of) else {
        return KeyRules {
            check: Some(refuse_all("this server cannot read the policy".to_owned())),
            ..KeyRules::default()
        };
    };
    KeyRules {
        max_age: spec
            .history
            .as_ref()
            .and_then(|it| it.max_age)
            .map(|it| it.0),
        is_initial: resource
            .as_ref()
            .is_some_and(initial_policy::has_same_rules),
        max_size: spec.max_size.map(|it| it.0),
        check: check_of(spec),
    }
}

fn parse(stored: &[u8]) -> Option<Resource> {
    let fields: serde_json::Value = serde_json::from_slice(stored).ok()?;
    let name = fields["name"].as_str()?;
    parse_value(&format!("{KEY_POLICY_PREFIX}{name}"), stored).ok()
}

fn spec_of(resource: &Resource) -> Option<&KeyPolicySpec> {
    match &resource.spec {
        Spec::KeyPolicy(spec) => Some(spec),
        _ => None,
    }
}

fn check_of(spec: &KeyPolicySpec) -> Option<ValueCheck> {
    let checker = match spec.checker().transpose()? {
        Ok(checker) => checker,
        Err(problem) => return Some(refuse_all(problem)),
    };
    let is_json = spec.format.is_none_or(|it| it == ValueFormat::Json);
    Some(Arc::new(move |value: &[u8]| {
        checker.check(value).map_err(|mut error| {
            if is_json && error.remedy.is_empty() && key_document::check_json(value).is_err() {
                QUOTE_REMEDY.clone_into(&mut error.remedy);
            }
            error.to_string()
        })
    }))
}

fn refuse_all(problem: String) -> ValueCheck {
    Arc::new(move |_: &[u8]| Err(format!("{problem}; apply the policy again")))
}

fn has_json(config: &ConfigSet, prefix: &str) -> bool {
    let mut policies = config.of_kind(Kind::KeyPolicy).filter_map(|it| spec_of(it));
    policies.any(|it| it.values.is_some() && prefix.starts_with(&it.prefix))
}

fn has_history(config: &ConfigSet, prefix: &str) -> bool {
    // The initial policy keeps too little to stand in for a user's own.
    let mut policies = (config.of_kind(Kind::KeyPolicy))
        .filter(|it| prefix.is_empty() || !initial_policy::has_same_rules(it))
        .filter_map(|it| spec_of(it));
    policies.any(|it| it.history.is_some() && prefix.starts_with(&it.prefix))
}

/// How the existing keys break a policy, each as `problem; remedy`.
fn examine(image: &Image, spec: &KeyPolicySpec, deadline: Instant) -> Vec<String> {
    let mut texts = Vec::new();
    if spec.format.is_none() && spec.schema.is_none() && spec.max_size.is_none() {
        return texts;
    }
    let check = LazyCell::new(|| check_of(spec));
    let range = KeyRange::prefix(spec.prefix.clone());
    let mut keys = image.live(&range).filter(|kv| is_application_key(kv.key()));
    let (mut examined, mut invalid, mut bytes) = (0_usize, 0, 0);
    while Instant::now() < deadline
        && let Some(kv) = keys.next()
    {
        examined += 1;
        bytes += (kv.key().len() + kv.value().len()) as u64;
        let is_lock = key_document::is_lock(kv.key(), kv.value(), kv.lease);
        if !is_lock
            && let Some(check) = &*check
            && let Err(problem) = check(kv.value())
        {
            invalid += 1;
            if invalid <= LISTED_MAX {
                let key = String::from_utf8_lossy(&kv.key()[..kv.key().len().min(KEY_BYTES_MAX)]);
                texts.push(format!(
                    "`{key}` breaks this policy: {problem}; fix or delete the value"
                ));
            }
        }
    }
    if invalid > LISTED_MAX {
        texts.push(format!(
            "{invalid} values break this policy, and the first {LISTED_MAX} are listed; fix or \
             delete them"
        ));
    }
    if let Some(limit) = spec.max_size.filter(|it| bytes > it.0) {
        texts.push(format!(
            "`{}` already holds more than {limit}, so it cannot grow; delete keys, or raise \
             `max_size`",
            spec.prefix
        ));
    }
    if keys.next().is_some() {
        texts.push(format!(
            "only the first {examined} keys were examined in the time allowed; check the others \
             with `--dry-run` and longer prefixes"
        ));
    }
    texts
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proxy_config::parse_documents;
    use store_mvcc::{Command, Machine, Proposal, PutOp};

    use super::*;

    const POLICY: &str = "{kind: KeyPolicy, name: shop, prefix: shop/, history: {max_age: 30d}, \
                          format: json, max_size: 100B}";

    /// The warnings in a store with 25 invalid values.
    fn warned(before: &[&str], after: &[&str], seconds: u64) -> Vec<String> {
        let mut machine = Machine::new();
        for number in 10..40 {
            let value = if number < 35 { "{" } else { "{}" };
            let put = Command::Put(PutOp::new(format!("shop/{number}"), value));
            machine.apply(&Proposal::new(put)).result.unwrap();
        }
        let config = |texts: &[&str]| -> ConfigSet {
            texts
                .iter()
                .flat_map(|it| parse_documents("test", it).unwrap())
                .collect()
        };
        let deadline = Instant::now() + Duration::from_secs(seconds);
        let found = warnings(&machine.image(), &config(before), &config(after), deadline);
        found.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn a_stored_policy_becomes_rules() {
        let found = rules(&parse_documents("test", POLICY).unwrap()[0].canonical_json());
        assert_eq!(found.max_age, Some(Duration::from_secs(30 * 86_400)));
        assert_eq!(found.max_size, Some(100));
        let check = found.check.unwrap();
        assert!(check(b"{}").is_ok() && check(b"").is_err());
        assert!(check(b"db1").unwrap_err().contains("--values json"));
        let yaml = parse_documents("test", &POLICY.replace("json", "yaml")).unwrap();
        let check = rules(&yaml[0].canonical_json()).check.unwrap();
        assert!(!check(b"{").unwrap_err().contains("--values"));
        assert!(rules(b"{}").check.unwrap()(b"{}").is_err());
    }

    #[test]
    fn a_new_policy_lists_what_breaks_it() {
        let found = warned(&[], &[POLICY], 600);
        assert_eq!(found.len(), 22, "{found:?}");
        assert!(found[0].contains("`shop/10`") && found[0].contains("line 1 column 1"));
        assert!(found[20].contains("25 values") && found[21].contains("more than 100B"));
        assert!(warned(&[POLICY], &[POLICY], 600).is_empty());
        assert!(warned(&[], &[POLICY], 0)[0].contains("only the first 0 keys"));
    }

    #[test]
    fn removing_json_values_warns_unless_another_policy_declares_them() {
        let json = "{kind: KeyPolicy, name: app, prefix: app/, values: json}";
        assert!(warned(&[json], &[], 600)[0].contains("as text"));
        assert!(warned(&[json], &[&json.replace("app/", "ap")], 600).is_empty());
    }

    #[test]
    fn removing_history_warns_unless_another_policy_keeps_it() {
        assert!(warned(&[POLICY], &[], 600)[0].contains("in 24 hours"));
        let wider = "{kind: KeyPolicy, name: all, prefix: s, history: {}}";
        assert!(warned(&[POLICY], &[wider], 600).is_empty());
        let initial = &initial_policy::resource().to_yaml();
        assert!(warned(&[POLICY, initial], &[initial], 600)[0].contains("in 24 hours"));
    }
}
