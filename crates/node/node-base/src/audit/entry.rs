//! One line of the audit log, and the limits on its length.

use std::fmt::Write as _;
use std::net::SocketAddr;
use std::time::SystemTime;

use chrono::{DateTime, SecondsFormat, Utc};
use mesh_identity::SpiffeId;
use serde::Serialize;
use serde_json::{Value, json};
use tls::PeerCertificate;

/// A longer key or name is cut, and ends with `…`.
const TEXT_BYTES_MAX: usize = 1024;
/// Once a list is this long, its further items are only counted.
const LIST_BYTES_MAX: usize = 64 << 10;

/// The author of an action. Every field has been authenticated.
#[derive(Debug, Clone, Default, Serialize)]
pub(super) struct Who {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) role: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) user: Option<String>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Outcome {
    #[default]
    Ok,
    Denied,
    Failed,
    /// The change may have been made.
    Unknown,
}

#[derive(Debug, Default, Serialize)]
pub(super) struct Entry {
    pub(super) who: Who,
    pub(super) source: Option<SocketAddr>,
    pub(super) action: String,
    pub(super) target: Value,
    pub(super) outcome: Outcome,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) code: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) reason: Option<String>,
}

#[derive(Serialize)]
struct Line<'a> {
    time: String,
    node: &'a str,
    #[serde(flatten)]
    entry: Entry,
}

impl Who {
    /// A client with a certificate of the mesh, or one whose certificate has only a name.
    pub(super) fn new(certificate: Option<&PeerCertificate>, name: Option<&str>) -> Self {
        let id = certificate.and_then(|it| it.uri.parse::<SpiffeId>().ok());
        Self {
            name: name.map(text),
            role: id.as_ref().map(|id| id.role.to_string()),
            id: id.map(|id| id.id.to_string()),
            user: None,
        }
    }
}

impl Entry {
    /// Something that the mesh did by itself.
    pub(super) fn automatic(action: &str, target: Value) -> Self {
        Self {
            who: Who {
                role: Some("system".to_owned()),
                ..Who::default()
            },
            action: format!("Skein/{action}"),
            target,
            ..Self::default()
        }
    }

    /// The line, with its newline.
    pub(super) fn into_line(mut self, node: &str) -> String {
        if let Some(source) = &mut self.source {
            source.set_ip(source.ip().to_canonical());
        }
        let time = DateTime::<Utc>::from(SystemTime::now());
        let line = Line {
            time: time.to_rfc3339_opts(SecondsFormat::Millis, true),
            node,
            entry: self,
        };
        serde_json::to_string(&line).expect("an entry is plain data") + "\n"
    }
}

/// A client's bytes as text. Backslashes, invalid UTF-8, and characters that control a terminal or
/// the direction of text become `\xNN`, so that different keys stay different.
pub(super) fn text(bytes: impl AsRef<[u8]>) -> String {
    let bytes = bytes.as_ref();
    let escape = |text: &mut String, bytes: &[u8]| {
        for byte in bytes {
            write!(text, "\\x{byte:02x}").expect("a string grows as needed");
        }
    };
    let mut text = String::new();
    for chunk in bytes[..bytes.len().min(TEXT_BYTES_MAX)].utf8_chunks() {
        for character in chunk.valid().chars() {
            if character.is_control()
                || matches!(character, '\\' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
            {
                escape(&mut text, character.encode_utf8(&mut [0; 4]).as_bytes());
            } else {
                text.push(character);
            }
        }
        escape(&mut text, chunk.invalid());
    }
    if bytes.len() > TEXT_BYTES_MAX {
        text.push('…');
    }
    text
}

/// The descriptions of the `items` that fit, and then `{"omitted": N}` for the rest.
pub(super) fn list<T>(items: impl IntoIterator<Item = T>, describe: impl Fn(T) -> Value) -> Value {
    let (mut items, mut listed, mut bytes) = (items.into_iter().fuse(), Vec::new(), 0);
    while bytes < LIST_BYTES_MAX
        && let Some(item) = items.next().map(&describe)
    {
        bytes += item.to_string().len() + 1;
        listed.push(item);
    }
    let omitted = items.count();
    listed.extend((omitted > 0).then(|| json!({ "omitted": omitted })));
    listed.into()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    fn unescape(text: &str) -> Vec<u8> {
        let mut parts = text.split("\\x");
        let mut bytes = parts.next().unwrap().as_bytes().to_vec();
        for part in parts {
            bytes.push(u8::from_str_radix(&part[..2], 16).unwrap());
            bytes.extend(&part.as_bytes()[2..]);
        }
        bytes
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn a_key_is_printable_and_can_be_recovered(start in "[\\\\x0ä\n\u{9b}]{0,9}", end: Vec<u8>) {
            let key = [start.as_bytes(), &end].concat();
            let escaped = text(&key);
            prop_assert!(!escaped.contains(char::is_control));
            prop_assert_eq!(unescape(&escaped), key);
        }
    }

    #[test]
    fn long_keys_and_lists_are_cut_visibly() {
        let listed = list(0..1_000, |_| text([0; 5_000]).into());
        assert!(listed.to_string().len() < 72 << 10);
        let (last, keys) = listed.as_array().unwrap().split_last().unwrap();
        assert!(keys[0].as_str().unwrap().ends_with("\\x00…"));
        assert_eq!(last["omitted"], 1_000 - keys.len());
    }
}
