//! CORS policies. Each field comes from the most specific level that sets it.

use std::time::Duration;

use proxy_config::filter::cors::CorsSpec;
use serde_json::{Value, json};

use super::filter::Filter;
use super::overrides::Applied;
use crate::envoy::matchers::text::Test;
use crate::envoy::read::Read;
use crate::envoy::settings::{check_field, enabled, runtime_percent, text, texts};
use crate::field::Field;
use crate::finding::Impact;
use crate::value::{self, unique, without_defaults};

/// Browsers allow these whatever a preflight response lists, but Skein checks its own list.
const SAFELISTED_METHODS: [&str; 3] = ["GET", "HEAD", "POST"];
/// How long browsers keep a preflight response that has no `max_age`, in seconds.
const MAX_AGE_DEFAULT: u64 = 5;
const ORIGIN_FIELDS: [&str; 3] = [
    "allow_origin_string_match",
    "allow_origin",
    "allow_origin_regex",
];

pub(super) fn convert(applied: &Applied<'_>, filter: Field<'_>) -> Option<Filter> {
    let policies = match applied.configs.is_empty() {
        true => &applied.old_cors,
        false => &applied.configs,
    };
    let policy = *policies.first()?;
    if !applied.configs.is_empty() {
        applied.old_cors.iter().for_each(|unused| unused.same());
    }
    let is_enabled = is_enabled(policy);
    let list = |name| -> Vec<&str> {
        let text = policies.iter().find_map(|policy| text(*policy, name));
        let items = text.unwrap_or_default().split(',').map(str::trim);
        items.filter(|item| !item.is_empty()).collect()
    };
    let flag = |name| policies.iter().find_map(|policy| policy.flag_of(name));
    let headers = |name| unique(list(name).iter().map(|it| it.to_ascii_lowercase()));
    let methods = list("allow_methods").into_iter().chain(SAFELISTED_METHODS);
    let max_age = list("max_age").first().and_then(|it| it.parse().ok());
    let has_origins =
        |policy: &&Field<'_>| (ORIGIN_FIELDS.iter()).any(|name| enabled(**policy, name).is_some());
    let mut settings = origins(*policies.iter().find(has_origins).unwrap_or(&policy));
    let allows_none = settings == json!({});
    settings["methods"] = json!(unique(methods.map(str::to_ascii_uppercase)));
    let mut exposed = headers("expose_headers");
    if flag("allow_credentials") == Some(true) && exposed.iter().any(|it| it == "*") {
        let why = "`*` is left out of `expose_headers`, because browsers ignore it in requests \
                   with credentials; name the headers that scripts read";
        policy.differs(Impact::Behavior, why);
        exposed.retain(|it| it != "*");
    }
    settings["expose_headers"] = json!(exposed);
    let max_age = Duration::from_secs(max_age.unwrap_or(MAX_AGE_DEFAULT));
    settings["max_age"] = json!(value::duration(max_age));
    settings["credentials"] = json!(flag("allow_credentials"));
    settings["private_network"] = json!(flag("allow_private_network_access"));
    let mut settings = without_defaults(settings);
    settings["headers"] = json!(headers("allow_headers"));
    let forwards = flag("forward_not_matching_preflights") != Some(false);
    if !is_enabled || allows_none {
        return None;
    }
    if forwards {
        let why = "a preflight request that the policy does not allow gets a 403 instead of being \
                   forwarded, and the upstream's own CORS headers are removed";
        filter.differs(Impact::Behavior, why);
    }
    valid(settings, policy).map(|settings| Filter::new("cors", settings))
}

fn is_enabled(policy: Field<'_>) -> bool {
    if let Some(shadow) = policy.get("shadow_enabled")
        && runtime_percent(shadow) > 0.0
    {
        shadow.differs(Impact::Telemetry, "CORS has no shadow mode");
    }
    let percent = policy.get("filter_enabled").map_or(100.0, runtime_percent);
    if percent > 0.0 && percent < 100.0 {
        let why = "the policy applies to all requests, not to a share";
        policy.differs(Impact::Behavior, why);
    }
    policy.flag_of("enabled") != Some(false) && percent > 0.0
}

/// The fields `origins` and `origin_regex`.
fn origins(policy: Field<'_>) -> Value {
    let owned = |name| texts(policy, name).into_iter().map(str::to_owned);
    let mut tests: Vec<_> = owned("allow_origin").map(Test::Exact).collect();
    tests.extend(owned("allow_origin_regex").map(Test::Regex));
    for matcher in policy.list("allow_origin_string_match") {
        match Test::read(matcher) {
            Some(test) => tests.push(test),
            None => matcher.dropped(
                Impact::Routing,
                "these origins are not allowed, because the matcher is unsupported; list them",
            ),
        }
    }
    // Envoy allows every origin if a matcher accepts the text `*`.
    if tests.iter().any(|test| test.matches("*")) {
        return json!({"origins": ["*"]});
    }
    let is_origin = |text: &str| {
        let is_plain = !text.contains('*') && !text.ends_with('/');
        is_plain && serde_json::from_value::<CorsSpec>(json!({"origins": [text]})).is_ok()
    };
    let (mut origins, mut patterns) = (Vec::new(), Vec::new());
    for test in tests {
        match test {
            Test::Exact(origin) if is_origin(&origin) => origins.push(origin),
            test => patterns.push(test.regex()),
        }
    }
    without_defaults(json!({"origins": unique(origins), "origin_regex": unique(patterns)}))
}

/// Leaves out what Skein rejects. Browsers then refuse the calls, so this fails closed.
fn valid(mut settings: Value, policy: Field<'_>) -> Option<Value> {
    let check = |settings: &Value| check_field("filters", &json!([{"cors": settings}]));
    let Err(error) = check(&settings) else {
        return Some(settings);
    };
    settings.as_object_mut()?.shift_remove("credentials");
    let is_valid = check(&settings).is_ok();
    let consequence = match is_valid {
        true => "browsers may not send credentials",
        false => "browsers may not call from other origins",
    };
    policy.differs(Impact::Routing, &format!("{consequence}: {error}"));
    is_valid.then_some(settings)
}
