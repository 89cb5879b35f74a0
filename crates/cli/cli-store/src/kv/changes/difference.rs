//! The change of one key, as a diff for people and as JSON.

use std::io::{self, Write};
use std::time::{Duration, Instant};

use bytes::Bytes;
use cli_base::output::{TextWriter, escape};
use serde::{Serialize, Serializer};
use serde_json::json;
use store_api::keyspb::Content;
use store_api::keyspb::content::State;

/// After this time, a value gets a longer diff than the minimal one.
const DIFF_TIME_MAX: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Action {
    Create,
    Update,
    Delete,
    /// The history does not show whether the key existed before.
    Put,
}

/// A key, which has the fields `key` and `key_base64` in JSON.
pub(super) struct Key(pub(super) Bytes);

impl Serialize for Key {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        json!({"key": escape::text(&self.0), "key_base64": escape::base64(&self.0)}).serialize(out)
    }
}

#[derive(Serialize)]
pub(super) struct Difference {
    pub(super) action: Action,
    #[serde(flatten)]
    pub(super) key: Key,
    #[serde(serialize_with = "serialize_content")]
    before: Content,
    #[serde(serialize_with = "serialize_content")]
    after: Content,
}

impl Difference {
    pub(super) fn new(key: Bytes, before: Content, after: Content) -> Self {
        let action = match (before.state(), after.state()) {
            (_, State::Absent) => Action::Delete,
            (State::Absent, _) => Action::Create,
            (State::Unknown, _) => Action::Put,
            _ => Action::Update,
        };
        Self {
            action,
            key: Key(key),
            before,
            after,
        }
    }

    pub(super) fn write(&self, out: &mut TextWriter<'_>, indent: &str) -> io::Result<()> {
        let verb = match self.action {
            Action::Create => "create",
            Action::Update => "update",
            Action::Delete => "delete",
            Action::Put => "put",
        };
        writeln!(out, "{indent}{verb} {}", escape::line(&self.key.0))?;
        for line in self.lines() {
            out.diff_line(&format!("{indent}  "), &line)?;
        }
        Ok(())
    }

    fn lines(&self) -> Vec<String> {
        if self.before.state() == State::Value && self.before == self.after {
            return vec!["(the same value)".to_owned()];
        }
        let (Some(before), Some(after)) = (text(&self.before), text(&self.after)) else {
            return [whole('-', &self.before), whole('+', &self.after)].concat();
        };
        let diff = line_diff::unified(&before, &after, Some(Instant::now() + DIFF_TIME_MAX));
        let mut lines = Vec::new();
        for line in diff.lines() {
            match line.split_at(1) {
                ("@", _) if line.starts_with("@@ -1 ") || line.starts_with("@@ -1,") => {}
                ("@", _) => lines.push("...".to_owned()),
                (sign, rest) => lines.push(format!("{sign} {rest}")),
            }
        }
        match (before.ends_with('\n'), after.ends_with('\n')) {
            (false, true) => lines.push("(adds a final newline)".to_owned()),
            (true, false) => lines.push("(removes the final newline)".to_owned()),
            _ => {}
        }
        lines
    }
}

/// The content of a key that has `value`, or does not exist.
pub(super) fn content(value: Option<Bytes>) -> Content {
    let state = value.as_ref().map_or(State::Absent, |_| State::Value);
    Content {
        state: state.into(),
        value: value.unwrap_or_default(),
    }
}

/// The value, if it has lines of text. It is escaped first, so that a diff shows a carriage return.
fn text(content: &Content) -> Option<String> {
    let text = std::str::from_utf8(&content.value).ok()?;
    (!text.is_empty() && !text.contains('\0')).then(|| escape::multiline(text).into_owned())
}

/// One side of a change whose sides cannot be compared by line.
fn whole(sign: char, content: &Content) -> Vec<String> {
    let text = text(content).unwrap_or_else(|| match content.state() {
        State::Absent => String::new(),
        State::Value if content.value.is_empty() => "(empty)".to_owned(),
        State::Value => format!("(binary, {} bytes)", content.value.len()),
        State::Unknown => "(not in the history)".to_owned(),
        State::Leased => "(a value with a lease)".to_owned(),
        State::Erased => "(erased)".to_owned(),
        State::Omitted => "(omitted for its size)".to_owned(),
    });
    text.lines().map(|line| format!("{sign} {line}")).collect()
}

fn serialize_content<S: Serializer>(content: &Content, out: S) -> Result<S::Ok, S::Error> {
    let value = (content.state() == State::Value).then_some(&content.value[..]);
    let fields = json!({
        "state": content.state().as_str_name().to_ascii_lowercase(),
        "value": value.and_then(escape::text),
        "value_base64": value.map(escape::base64),
    });
    fields.serialize(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_difference_is_visible_and_printable() {
        for (before, after, expected) in [
            ("a\nb", "a\nc", "  a|- b|+ c"),
            ("a", "a", "(the same value)"),
            ("a", "a\n", "(adds a final newline)"),
            ("a\n", "a\r\n", r"- a|+ a\r"),
            ("", "\x1b[2J", r"- (empty)|+ \x1b[2J"),
            ("\0a", "\0b", "- (binary, 2 bytes)|+ (binary, 2 bytes)"),
        ] {
            let [before, after] = [before, after].map(|it| content(Some(it.into())));
            let lines = Difference::new(Bytes::new(), before, after).lines();
            assert_eq!(lines.join("|"), expected);
        }
    }
}
