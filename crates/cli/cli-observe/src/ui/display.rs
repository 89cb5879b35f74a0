//! Names, values and changes of keys, as the dashboard shows them.

use std::time::{Duration, Instant, UNIX_EPOCH};

use cli_base::output::escape;
use mesh_report::view::Origin;
use serde_json::{Value, json};
use store_api::keyspb::Content;
use store_api::keyspb::content::State;
use store_api::mvccpb::KeyValue;
use store_api::search::Needle;

use super::secrets::{holds_credentials, is_sensitive};

/// How much of a value is shown, as text and as a hex dump.
pub(super) const TEXT_BYTES_MAX: usize = 64 * 1024;
const BINARY_BYTES_MAX: usize = 4096;
/// How much of a value a list shows.
const EXCERPT_CHARS_MAX: usize = 80;
/// How much a list shows on each side of a match.
const CONTEXT_CHARS_MAX: usize = 30;
/// How much of one key's diff is shown.
const DIFF_LINES_MAX: usize = 1000;
const DIFF_CHARS_MAX: usize = 3 * TEXT_BYTES_MAX;
/// After this time, the diffs of a page are no longer minimal.
const DIFF_TIME: Duration = Duration::from_secs(1);

/// The origin of a view that is built now.
pub(super) fn origin() -> Origin {
    Origin {
        time_ms: UNIX_EPOCH.elapsed().map_or(0, |time| time.as_secs() * 1000),
        ..Origin::default()
    }
}

/// A key or prefix: a label for the part from `start`, and the whole for links.
pub(super) fn name(bytes: &[u8], start: usize) -> Value {
    json!({
        "label": label(bytes.get(start..).unwrap_or_default()),
        "text": escape::text(bytes).filter(|text| !text.contains(escape::is_unprintable)),
        "base64": escape::base64(bytes),
    })
}

/// A name on one line. White space at either end of a part would be invisible, so it is escaped.
pub(super) fn label(bytes: &[u8]) -> String {
    let hex = |space: &str| String::from_iter(space.bytes().map(|it| format!("\\x{it:02x}")));
    let line = escape::line(bytes);
    let parts = line.split('/').map(|part| {
        let (before, rest) = part.split_at(part.len() - part.trim_start().len());
        let (text, after) = rest.split_at(rest.trim_end().len());
        hex(before) + text + &hex(after)
    });
    Vec::from_iter(parts).join("/")
}

pub(super) fn has_outer_space(part: &str) -> bool {
    part.trim() != part
}

pub(super) fn value(bytes: &[u8]) -> Value {
    let is_binary = as_text(bytes).is_none();
    let (shown, text) = if is_binary {
        let start = &bytes[..bytes.len().min(BINARY_BYTES_MAX)];
        (start.len(), hex_dump(start))
    } else {
        // The limit may fall inside a character.
        let mut chunks = bytes[..bytes.len().min(TEXT_BYTES_MAX)].utf8_chunks();
        let start = chunks.next().map_or("", |chunk| chunk.valid());
        (start.len(), escape::multiline(start).into_owned())
    };
    json!({ "bytes": bytes.len(), "shown_bytes": shown, "is_binary": is_binary, "text": text })
}

/// The start of a value on one line, or `None` if the value is binary.
pub(super) fn excerpt(bytes: &[u8]) -> Option<String> {
    let words = as_text(bytes)?.split_ascii_whitespace();
    let mut characters = (words.flat_map(|word| " ".chars().chain(word.chars()))).skip(1);
    let mut start = String::from_iter(characters.by_ref().take(EXCERPT_CHARS_MAX));
    start.extend(characters.next().map(|_| '…'));
    Some(escape::inline(&start).into_owned())
}

/// The text before the first match in a value, the match, and the text after it, each on one line.
pub(super) fn match_excerpt(bytes: &[u8], needle: &Needle) -> Option<[String; 3]> {
    let text = as_text(bytes)?;
    let found = needle.find(text).filter(|found| !found.is_empty())?;
    let characters = Vec::from_iter(text.chars());
    let start = found.start.saturating_sub(CONTEXT_CHARS_MAX);
    let end = characters.len().min(found.end + CONTEXT_CHARS_MAX);
    let [before, matched, after] =
        [start..found.start, found.clone(), found.end..end].map(|part| {
            let part = String::from_iter(&characters[part]).replace(['\n', '\r', '\t'], " ");
            escape::inline(&part).into_owned()
        });
    let ellipsis = |is_cut| if is_cut { "…" } else { "" };
    let before = [ellipsis(start > 0), &before].concat();
    Some([before, matched, after + ellipsis(end < characters.len())])
}

/// Whether a list would hide the value, or any other part of it looks like a credential.
fn has_secret(key: &[u8], value: &[u8]) -> bool {
    let start = excerpt(value).unwrap_or_default();
    let whole = String::from_utf8_lossy(value);
    is_sensitive(key) || holds_credentials(&start) || holds_credentials(&whole)
}

/// Whether the text around a match may be a secret. Its field name may be further away, or be
/// followed by neither `:` nor `=`.
pub(super) fn reveals_secret(kv: &KeyValue, found: &[String; 3]) -> bool {
    has_secret(&kv.key, &kv.value) || is_sensitive(found.concat().as_bytes())
}

/// Fails with the reason why the dashboard must not write or delete the key.
pub(super) fn check_writable(kv: &KeyValue) -> Result<(), &'static str> {
    if !model::is_application_key(&kv.key) {
        return Err("Skein's own keys cannot be edited here");
    }
    if kv.lease != 0 {
        return Err("a key with a lease cannot be edited");
    }
    Ok(())
}

/// The value with LF line endings, or the reason why a browser's text field must not edit it.
pub(super) fn editable_text(kv: &KeyValue) -> Result<String, &'static str> {
    check_writable(kv)?;
    if kv.value.len() > TEXT_BYTES_MAX {
        return Err("the value is too large to edit here; use `skein put`");
    }
    let stored =
        as_text(&kv.value).ok_or("a binary value cannot be edited here; use `skein put`")?;
    let text = stored.replace("\r\n", "\n");
    let is_mixed = text != stored && text.replace('\n', "\r\n") != stored;
    if is_mixed || escape::multiline(&text) != text {
        return Err("the value has control characters or mixed line endings; use `skein put`");
    }
    Ok(text)
}

/// Describes the changes of one page.
pub(super) struct Differ {
    deadline: Instant,
}

impl Differ {
    pub(super) fn start() -> Self {
        Self {
            deadline: Instant::now() + DIFF_TIME,
        }
    }

    pub(super) fn change(&self, key: &[u8], before: &Content, after: &Content) -> Value {
        let diff = self.diff(&before.value, &after.value);
        let lines = diff.split_inclusive('\n').take(DIFF_LINES_MAX);
        let shown = String::from_iter(lines.flat_map(str::chars).take(DIFF_CHARS_MAX));
        let state = |state: State| state.as_str_name().to_ascii_lowercase();
        json!({
            "name": name(key, 0),
            "before": state(before.state()),
            "after": state(after.state()),
            "is_hidden": has_secret(key, &before.value) || has_secret(key, &after.value),
            "is_truncated": shown.len() < diff.len(),
            "diff": shown,
        })
    }

    /// Empty only if the values are equal.
    fn diff(&self, before: &[u8], after: &[u8]) -> String {
        if let (Some(old), Some(new)) = (as_text(before), as_text(after)) {
            let ends_differ =
                !old.is_empty() && !new.is_empty() && old.ends_with('\n') != new.ends_with('\n');
            let [old, new] = [old, new].map(|text| {
                let mut text = escape::multiline(text).into_owned();
                if ends_differ && !text.ends_with('\n') {
                    text += "\n\\ no newline at the end";
                }
                text
            });
            let diff = line_diff::unified(&old, &new, Some(self.deadline));
            // An escaped character looks like its escape sequence.
            if !diff.is_empty() || before == after {
                return diff;
            }
        }
        line_diff::unified(&hex_dump(before), &hex_dump(after), Some(self.deadline))
    }
}

fn as_text(bytes: &[u8]) -> Option<&str> {
    std::str::from_utf8(bytes)
        .ok()
        .filter(|text| !text.contains('\0'))
}

fn hex_dump(bytes: &[u8]) -> String {
    let mut dump = String::new();
    for (index, line) in bytes.chunks(16).enumerate() {
        let hex = Vec::from_iter(line.iter().map(|byte| format!("{byte:02x}"))).join(" ");
        let ascii = String::from_iter(line.iter().map(|&byte| match byte {
            b' '..=b'~' => char::from(byte),
            _ => '.',
        }));
        dump += &format!("{:04x}  {hex:47}  {ascii}\n", index * 16);
    }
    dump
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_values_that_survive_a_text_field_are_editable() {
        let edit = |value: &[u8]| {
            editable_text(&KeyValue {
                key: "a".into(),
                value: value.to_vec().into(),
                ..Default::default()
            })
        };
        assert_eq!(edit(b"a\r\n\tb\r\n").unwrap(), "a\n\tb\n");
        let large = vec![b'a'; TEXT_BYTES_MAX + 1];
        for value in [&large[..], b"a\r\nb\n", b"a\rb", b"\xff", b"\0", b"\x1b"] {
            edit(value).unwrap_err();
        }
    }

    #[test]
    fn an_excerpt_is_one_short_printable_line() {
        assert_eq!(excerpt(b" {\r\n\t\x1b }\n").unwrap(), "{ \\x1b }");
        let full = "€".repeat(EXCERPT_CHARS_MAX);
        assert_eq!(excerpt(full.as_bytes()).unwrap(), full);
        assert_eq!(excerpt(full.repeat(2).as_bytes()).unwrap(), full + "…");
        assert_eq!([excerpt(b"a\0"), excerpt(b"\xff")], [None, None]);
    }

    #[test]
    fn white_space_around_a_part_of_a_name_is_visible() {
        assert_eq!(label(b"my app/keep"), "my app/keep");
        assert_eq!(label(b" app/keep "), "\\x20app/keep\\x20");
        assert_eq!(label("a\u{a0}/ /".as_bytes()), "a\\xc2\\xa0/\\x20/");
    }

    #[test]
    fn a_match_is_shown_with_the_text_around_it() {
        let found = |text: &str, needle| match_excerpt(text.as_bytes(), &Needle::new(needle));
        assert_eq!(found("a\nÜBER b", "über").unwrap(), ["a ", "ÜBER", " b"]);
        let (long, shown) = ("€".repeat(500), "€".repeat(CONTEXT_CHARS_MAX));
        let expected = [format!("…{shown}"), "x".to_owned(), format!("{shown}…")];
        assert_eq!(found(&format!("{long}x{long}"), "X").unwrap(), expected);
        assert_eq!([found("a", "b"), found("a", "")], [None, None]);
    }

    #[test]
    fn a_secret_is_found_beyond_the_start_of_a_value() {
        let padding = "a".repeat(200);
        assert!(has_secret(
            b"db",
            format!("{padding}\npassword: 1").as_bytes()
        ));
        assert!(has_secret(b"hook", format!("https://{padding}").as_bytes()));
        assert!(has_secret(b"db_password", b"1"));
        assert!(!has_secret(b"db", format!("{padding}\nhost: 1").as_bytes()));
    }

    #[test]
    fn a_search_does_not_show_what_follows_a_sensitive_word() {
        let reveals = |line: &str, needle| {
            let kv = KeyValue {
                key: "redis.conf".into(),
                value: format!("{}\n{line}", "a".repeat(200)).into(),
                ..Default::default()
            };
            let found = match_excerpt(&kv.value, &Needle::new(needle));
            reveals_secret(&kv, &found.unwrap())
        };
        assert!(reveals("requirepass hunter2", "require"));
        assert!(reveals("<password>hunter2</password>", "password"));
        assert!(!reveals("maxmemory 2gb", "memory"));
    }

    #[test]
    fn every_difference_is_visible() {
        let values = ["", "\n", "a", "a\n", "a\r\n", "a\\r\n", "a\0"];
        for before in values {
            for after in values {
                let diff = Differ::start().diff(before.as_bytes(), after.as_bytes());
                assert_eq!(diff.is_empty(), before == after, "{before:?} {after:?}");
            }
        }
    }
}
