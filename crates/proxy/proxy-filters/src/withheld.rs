//! Claims that a user has, but whose values are not in the token or session. They are unknown to
//! rules, not absent.

use proxy_config::filter::jwt::find_claim;
use serde_json::Value;

use crate::api::request::Claims;

/// An object whose keys are the claims that are held elsewhere (OpenID Connect Core 1.0, 5.6.2).
pub(crate) const DISTRIBUTED: &str = "_claim_names";
/// Entra's shorter form of that for `groups`.
pub(crate) const HAS_GROUPS: &str = "hasgroups";
/// A list of the claims that an `oidc` session has dropped.
pub(crate) const DROPPED: &str = "_skein_dropped";

pub(crate) fn dropped(claims: &Claims) -> impl Iterator<Item = &str> {
    let names = claims.get(DROPPED).and_then(Value::as_array);
    names.into_iter().flatten().filter_map(Value::as_str)
}

pub(crate) fn names(claims: &Claims) -> impl Iterator<Item = &str> {
    let distributed = claims.get(DISTRIBUTED).and_then(Value::as_object);
    let distributed = distributed.into_iter().flat_map(Claims::keys);
    let has_groups = claims
        .get(HAS_GROUPS)
        .is_some_and(|it| *it == true || *it == "true");
    distributed
        .map(String::as_str)
        .chain(has_groups.then_some("groups"))
        .chain(dropped(claims))
}

/// Whether `path` selects the top-level claim `name`, or one that is nested in it.
pub(crate) fn selects(path: &str, name: &str) -> bool {
    path.strip_prefix(name)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

/// `None` if the claim is withheld, and `Some(None)` if it is absent.
pub(crate) fn look_up<'a>(claims: &'a Claims, path: &str) -> Option<Option<&'a Value>> {
    let value = find_claim(claims, path);
    (value.is_some() || !names(claims).any(|name| selects(path, name))).then_some(value)
}
