//! Adds standard names for log fields to the JSON format.
//!
//! Released field names cannot change, because log pipelines depend on them. So a JSON line has
//! each field in [`ALIASES`] twice: under its released key and under the standard one.

use std::fmt;

use tracing::{Event, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

/// Pairs of a released key and its standard name.
const ALIASES: &[(&str, &str)] = &[
    ("breach", "error"),
    ("claims", "claimed_id"),
    ("fatal", "error"),
    ("fault", "error"),
    ("instead", "advertised"),
    ("kept", "moved_to"),
    ("late", "stalled_for"),
    ("moved", "moved_to"),
    ("place", "address"),
    ("rows", "backend_index"),
    ("unlogged", "suppressed"),
    ("why", "reason"),
];

/// Wraps a formatter that writes each event as one flat, compact JSON object.
#[derive(Debug)]
pub(crate) struct WithAliases<F>(pub(crate) F);

impl<S, N, F> FormatEvent<S, N> for WithAliases<F>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
    F: FormatEvent<S, N>,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut out: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let mut line = String::new();
        self.0
            .format_event(context, Writer::new(&mut line), event)?;
        for field in event.fields() {
            if let Some((key, alias)) = ALIASES.iter().find(|(key, _)| *key == field.name()) {
                add_alias(&mut line, key, alias);
            }
        }
        out.write_str(&line)
    }
}

/// Repeats the value of `key` under `alias`, unless the line already has a field of that name.
fn add_alias(line: &mut String, key: &str, alias: &str) {
    // Quotes inside JSON strings are escaped, so these patterns match only keys.
    let [key, alias] = [key, alias].map(|name| format!(",\"{name}\":"));
    let Some(at) = line.find(&key).filter(|_| !line.contains(&alias)) else {
        return;
    };
    let rest = &line[at + key.len()..];
    if let Some(length) = value_length(rest) {
        let field = format!("{alias}{}", &rest[..length]);
        line.insert_str(at, &field);
    }
}

/// The length of the string, number or boolean at the start of `json`.
fn value_length(json: &str) -> Option<usize> {
    if !json.starts_with('"') {
        return json.find([',', '}']);
    }
    let mut bytes = json.bytes().enumerate().skip(1);
    loop {
        match bytes.next()? {
            (_, b'\\') => _ = bytes.next(),
            (at, b'"') => return Some(at + 1),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::sync::Arc;

    use super::*;

    /// The fields that `log` writes after the message.
    fn fields_of(log: impl FnOnce()) -> String {
        let (mut reader, writer) = std::io::pipe().unwrap();
        let subscriber = tracing_subscriber::fmt()
            .json()
            .flatten_event(true)
            .with_target(false)
            .map_event_format(WithAliases)
            .with_writer(Arc::new(writer))
            .finish();
        tracing::subscriber::with_default(subscriber, log);
        let mut line = String::new();
        reader.read_to_string(&mut line).unwrap();
        let (_, fields) = line.split_once(r#""message":"m","#).unwrap();
        fields.strip_suffix("}\n").unwrap().to_owned()
    }

    #[test]
    fn a_released_key_is_repeated_under_its_standard_name() {
        let fields = fields_of(|| tracing::warn!(fault = "disk full", id = 1, unlogged = 7, "m"));
        let expected =
            r#""error":"disk full","fault":"disk full","id":1,"suppressed":7,"unlogged":7"#;
        assert_eq!(fields, expected);
    }

    #[test]
    fn a_value_that_looks_like_json_is_copied_whole() {
        let fields = fields_of(|| tracing::warn!(why = r#"é,"reason":"x"}\"#, "m"));
        let value = r#""é,\"reason\":\"x\"}\\""#;
        assert_eq!(fields, format!(r#""reason":{value},"why":{value}"#));
    }

    #[test]
    fn an_alias_never_duplicates_a_key() {
        let fields = fields_of(|| tracing::warn!(fault = 1, error = 2, "m"));
        assert_eq!(fields, r#""fault":1,"error":2"#);
        let fields = fields_of(|| tracing::warn!(fault = 1, breach = 2, "m"));
        assert_eq!(fields, r#""error":1,"fault":1,"breach":2"#);
    }
}
