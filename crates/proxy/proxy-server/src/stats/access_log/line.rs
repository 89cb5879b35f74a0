//! Writes an entry as a line of text or JSON.
//!
//! Every value is escaped as in a JSON string, in text formats too. So a client can neither start a
//! line nor end a quoted value.

use std::fmt::Write as _;

use proxy_config::access_log::{JsonField, Layout, Segment, Template};

use super::entry::Entry;
use super::value::Value;

/// Appends the line of `entry`, with its line break.
pub(super) fn write(layout: &Layout, entry: &Entry<'_>, out: &mut String) {
    match layout {
        Layout::Text(template) => write_template(template, entry, out, String::push_str),
        Layout::Json(fields) => write_object(fields, entry, out),
    }
    out.push('\n');
}

fn write_template(
    template: &Template,
    entry: &Entry<'_>,
    out: &mut String,
    write_literal: fn(&mut String, &str),
) {
    for segment in template.segments() {
        match segment {
            Segment::Text(text) => write_literal(out, text),
            Segment::Value {
                operator,
                bytes_max,
            } => match entry.value(operator) {
                Some(Value::Text(text)) if text.is_empty() => out.push('-'),
                Some(value) => write_value(&value, *bytes_max, out),
                None => out.push('-'),
            },
        }
    }
}

fn write_object(fields: &[JsonField], entry: &Entry<'_>, out: &mut String) {
    out.push('{');
    for field in fields {
        match field {
            JsonField::Standard(field) => {
                let Some(value) = entry.field(*field) else {
                    continue;
                };
                out.push('"');
                out.push_str(field.name());
                out.push_str("\":");
                write_json_value(&value, None, out);
            }
            JsonField::Custom(name, template) => {
                out.push('"');
                escape(out, name);
                out.push_str("\":");
                write_custom_value(template, entry, out);
            }
        }
        out.push(',');
    }
    if out.ends_with(',') {
        out.pop();
    }
    out.push('}');
}

/// As in Envoy, a single operator keeps its type, and anything else is a string.
fn write_custom_value(template: &Template, entry: &Entry<'_>, out: &mut String) {
    if let [
        Segment::Value {
            operator,
            bytes_max,
        },
    ] = template.segments()
    {
        return match entry.value(operator) {
            Some(value) => write_json_value(&value, *bytes_max, out),
            None => out.push_str("null"),
        };
    }
    out.push('"');
    write_template(template, entry, out, escape);
    out.push('"');
}

fn write_json_value(value: &Value<'_>, bytes_max: Option<usize>, out: &mut String) {
    if matches!(value, Value::Text(_)) {
        out.push('"');
        write_value(value, bytes_max, out);
        out.push('"');
    } else {
        write_value(value, None, out);
    }
}

fn write_value(value: &Value<'_>, bytes_max: Option<usize>, out: &mut String) {
    let mut digits = itoa::Buffer::new();
    match value {
        Value::Text(text) => {
            let end = bytes_max.map_or(text.len(), |max| text.floor_char_boundary(max));
            escape(out, &text[..end]);
        }
        Value::Number(number) => out.push_str(digits.format(*number)),
        Value::Millis(duration) => {
            let micros = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
            out.push_str(digits.format(micros / 1000));
            out.push('.');
            // Adding 1000 and dropping the first digit pads with zeros.
            out.push_str(&digits.format(1000 + micros % 1000)[1..]);
        }
    }
}

fn escape(out: &mut String, text: &str) {
    // Branch-free, so that the scan is vectorised.
    let is_special = |byte| !matches!(byte, b' '..=b'~') | (byte == b'"') | (byte == b'\\');
    if !text.bytes().fold(false, |any, byte| any | is_special(byte)) {
        return out.push_str(text);
    }
    for c in text.chars() {
        match c {
            '"' => out.push_str("\\\""),
            '\\' => out.push_str("\\\\"),
            c if c.is_control() || is_layout_control(c) => {
                write!(out, "\\u{:04x}", u32::from(c)).expect("writing to a String cannot fail");
            }
            c => out.push(c),
        }
    }
}

/// Characters that break a line or reverse its text in a viewer.
fn is_layout_control(c: char) -> bool {
    matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;
    use proxy_config::access_log::StandardField;
    use serde_json::json;

    use super::*;

    /// The line of a TCP connection to a listener with this name.
    fn line(layout: &Layout, listener: &str) -> String {
        let peer = ([192, 0, 2, 1], 4711).into();
        let entry = Entry::new(listener, "TCP", peer, Duration::from_micros(1050));
        let mut out = String::new();
        write(layout, &entry, &mut out);
        out
    }

    fn custom(name: &str, template: &str) -> JsonField {
        JsonField::Custom(name.into(), template.parse().unwrap())
    }

    #[test]
    fn a_single_operator_keeps_its_type_in_json() {
        let fields = [
            JsonField::Standard(StandardField::DurationMs),
            custom("number", "%DURATION%"),
            custom("text", "%DURATION%\t\"ms\" %UPSTREAM_HOST%"),
            custom("absent", "%UPSTREAM_HOST%"),
            custom("\"short\"", "%FIELD(listener):2%"),
            JsonField::Standard(StandardField::Status),
        ];
        let line = line(&Layout::Json(fields.into()), "aé");
        let expected = json!({
            "duration_ms": 1.05, "number": 1, "text": "1\t\"ms\" -", "absent": null,
            "\"short\"": "a",
        });
        assert_eq!(line.parse::<serde_json::Value>().unwrap(), expected);
    }

    #[test]
    fn a_line_without_values_is_an_empty_object() {
        let fields = [JsonField::Standard(StandardField::Status)];
        assert_eq!(line(&Layout::Json(fields.into()), "edge"), "{}\n");
    }

    proptest! {
        #[test]
        fn no_value_ends_its_line_or_its_quotes(
            value in "[\"\\\\\\x00-\\x1f\\x7f\u{85}\u{2028}\u{202e}é a,]{1,20}",
        ) {
            let text = Layout::Text("\"%FIELD(listener)%\"".parse().unwrap());
            let json = Layout::Json([JsonField::Standard(StandardField::Listener)].into());
            for (layout, expected) in [(text, json!(value)), (json, json!({ "listener": value }))] {
                let line = line(&layout, &value);
                let line = line.strip_suffix('\n').unwrap();
                prop_assert!(!line.contains(|c: char| c.is_control() || is_layout_control(c)));
                prop_assert_eq!(line.parse::<serde_json::Value>().unwrap(), expected);
            }
        }
    }
}
