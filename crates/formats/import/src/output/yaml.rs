//! Prints a resource as people write it: short values on one line, and quotes only where needed.

use std::fmt::Write;

use serde_json::{Map, Value};

/// The longest line that holds a whole list or map.
const COLUMNS_MAX: usize = 100;
/// The lists that get one block per item, because their order matters to the reader.
const BLOCK_LISTS: [&str; 2] = ["routes", "filters"];
/// The words that some YAML reader takes for a boolean or null.
const RESERVED: [&str; 9] = ["true", "false", "null", "yes", "no", "on", "off", "y", "n"];
const UNITS: [&str; 9] = ["ms", "s", "m", "h", "d", "B", "KiB", "MiB", "GiB"];

/// One YAML document, without `---`.
pub(super) fn render(resource: &Value) -> String {
    let mut text = String::new();
    match resource.as_object().filter(|it| !it.is_empty()) {
        Some(fields) => write_fields(&mut text, fields, 0),
        None => text = flow(resource) + "\n",
    }
    text
}

/// Writes a block of fields. The first one continues the current line.
fn write_fields(text: &mut String, fields: &Map<String, Value>, indent: usize) {
    for (index, (key, value)) in fields.iter().enumerate() {
        let start = format!("{}:", scalar(key));
        text.push_str(&" ".repeat(if index == 0 { 0 } else { indent }));
        text.push_str(&start);
        let is_block = BLOCK_LISTS.contains(&key.as_str());
        let line = flow(value);
        // A line for each entry of mime.types would bury the routes.
        let is_table = key == "content_types" && value.is_object();
        let fits = is_table || (!is_block && indent + start.len() + 1 + line.len() <= COLUMNS_MAX);
        let inner = " ".repeat(indent + 2);
        match value {
            Value::Object(fields) if !fits && !fields.is_empty() => {
                text.extend(["\n", &inner]);
                write_fields(text, fields, indent + 2);
            }
            Value::Array(items) if !fits && !items.is_empty() => {
                text.push('\n');
                for item in items {
                    text.extend([&inner, "- "]);
                    write_item(text, item, indent + 4, is_block);
                }
            }
            Value::String(lines) if is_literal(lines) => {
                text.push_str(" |\n");
                text.extend(lines.lines().flat_map(|line| [&inner, line, "\n"]));
            }
            _ => text.extend([" ", &line, "\n"]),
        }
    }
}

fn write_item(text: &mut String, item: &Value, indent: usize, is_block: bool) {
    let line = flow(item);
    match item.as_object().filter(|it| !it.is_empty()) {
        Some(fields) if is_block || indent + line.len() > COLUMNS_MAX => {
            write_fields(text, fields, indent);
        }
        _ => text.extend([&line, "\n"]),
    }
}

/// Whether the text survives as a `|` block, as PEM does.
fn is_literal(text: &str) -> bool {
    let is_simple = |line: &str| {
        line.bytes().all(|byte| matches!(byte, b' '..=b'~'))
            && !line.is_empty()
            && line.trim() == line
    };
    text.strip_suffix('\n')
        .is_some_and(|text| text.contains('\n') && text.split('\n').all(is_simple))
}

fn flow(value: &Value) -> String {
    match value {
        Value::String(text) => scalar(text),
        Value::Array(items) => {
            format!(
                "[{}]",
                items.iter().map(flow).collect::<Vec<_>>().join(", ")
            )
        }
        Value::Object(fields) if !fields.is_empty() => {
            let field =
                |(key, value): (&String, &Value)| format!("{}: {}", scalar(key), flow(value));
            let fields: Vec<_> = fields.iter().map(field).collect();
            format!("{{ {} }}", fields.join(", "))
        }
        Value::Number(number) => {
            let text = number.to_string();
            text.strip_suffix(".0").unwrap_or(&text).to_owned()
        }
        other => other.to_string(),
    }
}

fn scalar(text: &str) -> String {
    let is_word = text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '/')
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c))
        && !RESERVED.iter().any(|word| word.eq_ignore_ascii_case(text));
    let unit = text.trim_start_matches(|c: char| c.is_ascii_digit());
    if is_word || (unit.len() < text.len() && UNITS.contains(&unit)) {
        return text.to_owned();
    }
    let is_printable = |c: char| matches!(c, ' '..='~') || c.is_alphanumeric();
    if text.contains(['\\', '"']) && text.chars().all(is_printable) {
        return format!("'{}'", text.replace('\'', "''"));
    }
    let mut quoted = String::from('"');
    for c in text.chars() {
        let written = match c {
            '"' | '\\' => write!(quoted, "\\{c}"),
            '\n' => write!(quoted, "\\n"),
            _ if is_printable(c) => write!(quoted, "{c}"),
            ..='\u{ffff}' => write!(quoted, "\\u{:04x}", u32::from(c)),
            _ => write!(quoted, "\\U{:08x}", u32::from(c)),
        };
        written.expect("writing to a String cannot fail");
    }
    quoted + "\""
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;
    use proxy_syntax::tree::Node;
    use proxy_syntax::{parse_trees, tree};
    use serde_json::json;

    use super::*;

    fn to_json(node: &Node) -> Value {
        match &node.value {
            _ if node.is_null() => Value::Null,
            tree::Value::Scalar(text, _) => json!(&**text),
            tree::Value::List(items) => items.iter().map(to_json).collect(),
            tree::Value::Map(entries) => {
                let entries = entries.iter();
                entries.map(|it| (&*it.key, to_json(&it.node))).collect()
            }
        }
    }

    fn values() -> impl Strategy<Value = Value> {
        let text = "null|routes|[a-z/]{0,40}|(ab c\n){1,3}|[ -~\n\t\x1b\u{85}é\u{2028}😀]{0,9}";
        text.prop_map(Value::String)
            .prop_recursive(4, 24, 4, move |inner| {
                let key = text.prop_filter("the merge key", |key| key != "<<");
                prop_oneof![
                    prop::collection::vec(inner.clone(), 0..4).prop_map(Value::Array),
                    prop::collection::vec((key, inner), 0..4).prop_map(Value::from_iter),
                ]
            })
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: RngSeed::Fixed(1),
            ..ProptestConfig::default()
        })]

        #[test]
        fn the_text_is_printable_and_reads_back_as_the_value(value in values()) {
            let document = json!({"value": value});
            let text = render(&document);
            prop_assert!(text.chars().all(|c| matches!(c, ' '..='~' | '\n' | 'é')), "{:?}", text);
            let trees = parse_trees("", &text).unwrap();
            prop_assert_eq!(to_json(&trees[0]), document, "{}", text);
        }
    }
}
