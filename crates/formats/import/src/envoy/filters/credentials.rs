//! Basic authentication and API keys. Envoy forwards credentials, and Skein only on request.

use proxy_config::filter::api_key::KeyHash;
use serde_json::{Map, Value, json};

use super::filter::Filter;
use crate::envoy::read::{Lost, Read, lost};
use crate::envoy::settings::{drop_enabled, enabled, inline_text, is_on, text, texts};
use crate::field::Field;
use crate::finding::Impact;
use crate::value::without_defaults;

pub(super) fn basic_auth(config: Field<'_>, own: Option<Field<'_>>) -> Result<Filter, Lost> {
    config.same_all(&["emit_dynamic_metadata"]);
    if let Some(header) = enabled(config, "authentication_header")
        && !header
            .text()
            .is_some_and(|it| it.eq_ignore_ascii_case("authorization"))
    {
        let why =
            "all requests are denied, because Skein reads passwords only from `authorization`";
        return Err(lost(header, Impact::Security, why));
    }
    let mut settings = json!({
        "users": null,
        "user_header": text(config, "forward_username_header"),
        "optional": is_on(config, "allow_missing"),
        "forward": true,
    });
    let source = own.unwrap_or(config).get("users").unwrap_or(config);
    let Some(file) = inline_text(source) else {
        let why = "all requests are denied, because the import reads no other files; paste the \
                   users into `inline_string` and import again";
        return Err(lost(source, Impact::Security, why));
    };
    let lines = file.lines().map(str::trim);
    let lines = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
    settings["users"] = lines.collect();
    Ok(Filter::new("basic_auth", without_defaults(settings)))
}

/// A route that admits only some clients gets a filter with only their keys.
pub(super) fn api_key(config: Field<'_>, own: Option<Field<'_>>) -> Filter {
    let inherited = |name| {
        own.and_then(|it| enabled(it, name))
            .or_else(|| enabled(config, name))
    };
    let forwarding = inherited("forwarding");
    let name_header = forwarding.and_then(|it| text(it, "header"));
    let sources = inherited("key_sources")
        .map(Field::items)
        .unwrap_or_default();
    let sources: Vec<_> = sources.into_iter().map(source).collect();
    let allowed = own
        .map(|it| texts(it, "allowed_clients"))
        .unwrap_or_default();
    let mut keys = Map::new();
    for credential in inherited("credentials")
        .map(Field::items)
        .unwrap_or_default()
    {
        let client = text(credential, "client").unwrap_or_default();
        let hash = KeyHash::of(text(credential, "key").unwrap_or_default().as_bytes());
        if !allowed.is_empty() && !allowed.contains(&client) {
            continue;
        }
        let numbered = (2..).map(|number| format!("{client}-{number}"));
        let mut names = [client.to_owned()].into_iter().chain(numbered);
        let name = names.find(|it| !keys.contains_key(it)).unwrap_or_default();
        if name != client {
            let impact = name_header.map_or(Impact::Telemetry, |_| Impact::Routing);
            let why = format!("each key has a name of its own, so this client is called {name:?}");
            credential.differs(impact, &why);
        }
        keys.insert(name, json!(hash));
    }
    if let Some(own) = own.filter(|_| !allowed.is_empty()) {
        let why = "the key of another client gets a 401 here, instead of a 403";
        drop_enabled(own, &["allowed_clients"], Impact::Behavior, why);
    }
    let forward = !forwarding.is_some_and(|it| is_on(it, "hide_credentials"));
    // Without keys or a place to find them, Envoy rejects every request.
    if keys.is_empty() || sources.is_empty() {
        return Filter::new("authorize", json!({"allow": []}));
    }
    let settings =
        json!({"keys": keys, "from": sources, "name_header": name_header, "forward": forward});
    Filter::new("api_key", without_defaults(settings))
}

/// Envoy uses the first of the three fields that is set.
fn source(source: Field<'_>) -> Value {
    let places = ["header", "query", "cookie"].map(|place| (place, text(source, place)));
    let first = places.into_iter().find(|(_, name)| name.is_some());
    first.map_or_else(|| json!({}), |(place, name)| json!({place: name}))
}
