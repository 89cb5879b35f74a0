//! JSON as a template value.

use std::collections::HashSet;

use minijinja::value::Serde;
use serde_json::Value;

/// Parses `text`. The parser would round a whole number beyond 64 bits, so that is an error.
pub(super) fn parse(text: &str) -> Result<minijinja::Value, String> {
    let json = serde_json::from_str(text).map_err(|error| format!("invalid JSON: {error}"))?;
    // Some of these words may be inside strings, which then match no number.
    let words = text.split([' ', '\t', '\r', '\n', ',', ':', '[', ']', '}']);
    let whole = words.filter(|it| it.len() >= 20 && !it.contains(['.', 'e', 'E']));
    let numbers = whole.filter_map(|it| it.parse::<serde_json::Number>().ok());
    let rounded = HashSet::from_iter(numbers.filter(serde_json::Number::is_f64));
    if !rounded.is_empty() && contains(&json, &rounded) {
        return Err(
            "a whole number does not fit into 64 bits; store it as a string, or read its text with \
             `key`"
                .to_owned(),
        );
    }
    Ok(Serde(json).into())
}

fn contains(json: &Value, numbers: &HashSet<serde_json::Number>) -> bool {
    match json {
        Value::Array(items) => items.iter().any(|it| contains(it, numbers)),
        Value::Object(fields) => fields.values().any(|it| contains(it, numbers)),
        Value::Number(number) => numbers.contains(number),
        Value::Null | Value::Bool(_) | Value::String(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_number_that_would_be_rounded_is_refused() {
        for text in ["18446744073709551616", r#"{"a":[-9223372036854775809]}"#] {
            assert!(parse(text).unwrap_err().contains("64 bits"), "{text}");
        }
        let exact = r#"[18446744073709551615, 1e30, "id: 18446744073709551616 "]"#;
        assert!(parse(exact).is_ok());
    }
}
