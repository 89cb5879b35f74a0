//! Annotations. Controllers and load balancers take settings from them, and Skein takes none.

use crate::field::Field;
use crate::finding::Impact::{self, Behavior, Routing, Security};

/// The prefixes of deployment tools, whose annotations say nothing about traffic.
const TOOLS: [&str; 5] = [
    "kubectl.kubernetes.io/",
    "meta.helm.sh/",
    "argocd.argoproj.io/",
    "config.kubernetes.io/",
    "internal.config.kubernetes.io/",
];
/// Each vendor has its own keys, so those that restrict access are recognised by these words.
const ACCESS_WORDS: [&str; 11] = [
    "plugins",
    "auth",
    "source-range",
    "allowlist",
    "whitelist",
    "denylist",
    "blacklist",
    "internal",
    "inbound-cidrs",
    "security-group",
    "waf",
];
const PATH_REWRITES: [&str; 2] = ["konghq.com/strip-path", "konghq.com/rewrite"];

/// Reports the `annotations` of `parent`, except those with a prefix in `understood`.
pub(crate) fn report_all(parent: Field<'_>, understood: &[&str]) {
    for (key, value) in annotations(parent) {
        if !understood.iter().any(|prefix| key.starts_with(prefix)) {
            let harmless = (Behavior, "no controller acts on this annotation in Skein");
            let (impact, consequence) = blocking_loss(key, value).unwrap_or(harmless);
            value.dropped(impact, consequence);
        }
    }
}

/// Reports only those `annotations` of `parent` that affect routing or security.
pub(crate) fn report_blocking(parent: Field<'_>) {
    for (key, value) in annotations(parent) {
        if let Some((impact, consequence)) = blocking_loss(key, value) {
            value.dropped(impact, consequence);
        }
    }
}

fn annotations(parent: Field<'_>) -> Vec<(&str, Field<'_>)> {
    let entries = parent.get("annotations").map(Field::entries);
    let mut entries = entries.unwrap_or_default();
    entries.retain(|(key, _)| !TOOLS.iter().any(|prefix| key.starts_with(prefix)));
    entries
}

fn blocking_loss(key: &str, value: Field<'_>) -> Option<(Impact, &'static str)> {
    let key = key.to_ascii_lowercase();
    let value = value.peek_text().unwrap_or_default().to_ascii_lowercase();
    if value == "false" {
        return None;
    }
    let is_credit = key.ends_with("author") || key.ends_with("authors");
    // Some clouds select a private load balancer by value, as in `…-scheme: internal`.
    if value == "internal" || (!is_credit && ACCESS_WORDS.iter().any(|word| key.contains(word))) {
        return Some((
            Security,
            "Skein does not act on this annotation, so any restriction that it sets is lost; add \
             the equivalent filter, or set the listener's `bind`",
        ));
    }
    PATH_REWRITES.contains(&&*key).then_some((
        Routing,
        "Skein does not act on this annotation, so the path is forwarded unchanged; add a \
         URLRewrite filter",
    ))
}
