//! `cors`.

use proxy_config::filter::cors::{AllowList, Cors};
use serde_json::json;

use super::step::Step;
use crate::context::Refusal;
use crate::json::flag;
use crate::regex;

pub(super) fn step(settings: &Cors) -> Result<Step, Refusal> {
    let mut origins = Vec::new();
    for origin in settings.origins().iter().map(ToString::to_string) {
        origins.push(match origin.split_once('*') {
            None => json!({"exact": origin}),
            // Every origin but `null`.
            Some(("", _)) => json!({"contains": "://"}),
            Some((scheme, parent)) => {
                let (scheme, parent) = (regex::escape(scheme), regex::escape(parent));
                regex::matcher(&format!(r"{scheme}[\w-]+(\.[\w-]+)*{parent}"))
            }
        });
    }
    for pattern in settings.origin_patterns() {
        // Envoy allows every origin if a matcher accepts `*`.
        if pattern.matches("*") || pattern.matches("null") {
            let reason = format!("in Envoy, {:?} would allow `null` too", pattern.as_str());
            return Err(Refusal::new("origin_regex", reason));
        }
        origins.push(json!({"safe_regex": regex::checked(pattern.as_str(), "origin_regex")?}));
    }
    let list = |allowed: &AllowList| match allowed {
        AllowList::Any => "*".to_owned(),
        AllowList::Only(names) => names.join(", "),
    };
    let policy = json!({
        "allow_origin_string_match": origins,
        "allow_methods": list(&settings.methods),
        "allow_headers": list(&settings.headers),
        "expose_headers": settings.expose_headers.join(", "),
        "max_age": settings.max_age.as_secs().to_string(),
        "allow_credentials": flag(settings.credentials),
        "allow_private_network_access": flag(settings.private_network),
        "forward_not_matching_preflights": false,
    });
    Ok(Step::new("cors", "Cors", json!({})).with_route("CorsPolicy", policy))
}
