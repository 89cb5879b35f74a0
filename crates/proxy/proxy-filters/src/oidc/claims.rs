//! Which claims a session keeps. It names the others, so that a later rule on them fails closed.

use proxy_config::filter::oidc::Oidc;
use serde_json::Value;

use crate::api::request::Claims;
use crate::withheld::{self, DISTRIBUTED, DROPPED, HAS_GROUPS};

const ALWAYS_KEPT: [&str; 7] = ["sub", "iss", "aud", "exp", DISTRIBUTED, HAS_GROUPS, DROPPED];

fn is_needed(settings: &Oidc, name: &str) -> bool {
    let listed = settings.keep_claims.iter().flatten().map(String::as_str);
    let mut paths = listed.chain(settings.claim_headers.iter().map(|it| &*it.claim));
    ALWAYS_KEPT.contains(&name) || paths.any(|path| withheld::selects(path, name))
}

/// Whether earlier settings have dropped a claim that these need.
pub(super) fn lacks_needed(settings: &Oidc, claims: &Claims) -> bool {
    withheld::dropped(claims).any(|name| !claims.contains_key(name) && is_needed(settings, name))
}

/// The claims that may be dropped, largest first.
pub(super) fn optional(settings: &Oidc, claims: &Claims) -> Vec<String> {
    let mut names = Vec::from_iter(claims.keys().filter(|it| !is_needed(settings, it)).cloned());
    names.sort_by_cached_key(|name| std::cmp::Reverse(claims[name].to_string().len()));
    names
}

pub(super) fn drop_claim(claims: &mut Claims, name: &str) {
    claims.remove(name);
    let others = withheld::dropped(claims).filter(|it| *it != name);
    let names: Value = others.chain([name]).collect();
    claims.insert(DROPPED.into(), names);
}

/// Adds the claims of UserInfo. Those of the ID token take precedence.
pub(super) fn merge(claims: &mut Claims, userinfo: Claims) {
    for (name, value) in userinfo {
        match (claims.get_mut(&name), value) {
            (Some(Value::Object(own)), Value::Object(more)) if name == DISTRIBUTED => {
                own.extend(more)
            }
            (Some(_), _) => {}
            (None, value) => drop(claims.insert(name, value)),
        }
    }
}
