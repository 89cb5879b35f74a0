//! Removes stored values from the messages of serde and of the caller's types.
//!
//! A type may quote any part of its input in any way, so this works on words.

use std::collections::BTreeSet;

use serde_json::Value;

/// Replaces each part of `message` that shares a word with one of the `values`.
pub(super) fn redact<'a>(message: &str, values: impl Iterator<Item = &'a [u8]>) -> String {
    let mut secrets = BTreeSet::new();
    for value in values {
        let json = serde_json::from_slice(value).unwrap_or(Value::Null);
        // The names in a document stay readable, like those of keys.
        if !json.is_object() {
            add_text(&mut secrets, &String::from_utf8_lossy(value));
        }
        add_leaves(&mut secrets, &json);
    }
    let parts = message.split_whitespace().map(|part| {
        if words(part).any(|word| secrets.contains(word)) {
            "<value>"
        } else {
            part
        }
    });
    let mut parts = Vec::from_iter(parts);
    parts.dedup();
    parts.join(" ")
}

fn add_leaves(secrets: &mut BTreeSet<String>, json: &Value) {
    match json {
        Value::Null => {}
        Value::Bool(_) | Value::Number(_) => add_text(secrets, &json.to_string()),
        Value::String(text) => add_text(secrets, text),
        Value::Array(items) => items.iter().for_each(|it| add_leaves(secrets, it)),
        Value::Object(map) => map.values().for_each(|it| add_leaves(secrets, it)),
    }
}

fn add_text(secrets: &mut BTreeSet<String>, text: &str) {
    for form in [text, &format!("{text:?}")] {
        secrets.extend(words(form).map(str::to_owned));
    }
}

/// The runs of letters and digits. A stretch without any is one word, apart from quotes around it.
fn words(text: &str) -> impl Iterator<Item = &str> {
    let parts = text.split_whitespace().flat_map(|part| {
        let symbols = (!part.contains(char::is_alphanumeric))
            .then(|| part.trim_matches(['"', '\'', '`', ',', ':']));
        part.split(|c: char| !c.is_alphanumeric()).chain(symbols)
    });
    parts.filter(|word| !word.is_empty())
}
