//! YAML output.

use std::io::{self, Write};

use serde::Serialize;
use serde_json::Value;

use crate::output::escape;

/// Writes the JSON form of `value` as YAML.
pub fn write(value: &(impl Serialize + ?Sized), out: &mut dyn Write) -> io::Result<()> {
    out.write_all(to_yaml(&serde_json::to_value(value)?).as_bytes())
}

/// Renders YAML that is safe on a terminal and parses back to `value`.
///
/// The serializer does not escape bidirectional controls. Strings with unprintable characters are
/// therefore replaced by placeholders, and substituted afterwards as JSON strings, which are valid
/// YAML.
pub fn to_yaml(value: &Value) -> String {
    // A random nonce keeps placeholders from colliding with the resource's own strings.
    let nonce: u128 = rand::random();
    let mut quoted = Vec::new();
    let value = escape::map_strings(value.clone(), &mut |text| {
        if escape::multiline(&text) == text {
            return text;
        }
        let placeholder = format!("q{nonce:x}x{}x", quoted.len());
        let json = escape::json(&Value::String(text).to_string()).into_owned();
        quoted.push((placeholder.clone(), json));
        placeholder
    });
    let mut yaml = serialize(&value);
    for (placeholder, json) in quoted {
        yaml = yaml.replacen(&placeholder, &json, 1);
    }
    yaml
}

fn serialize(value: &Value) -> String {
    // Never fold long lines, so that a diff shows exactly which line of a text changed.
    let options = serde_saphyr::ser_options! { folded_wrap_chars: usize::MAX };
    serde_saphyr::to_string_with_options(value, options).expect("any JSON value has a YAML form")
}
