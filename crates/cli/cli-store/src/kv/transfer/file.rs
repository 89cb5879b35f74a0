//! The export formats of Skein and Consul. Each is one JSON value, so a truncated file is invalid.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use cli_base::output::escape;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};

/// An import holds the whole file in memory, to validate it before the first write.
pub(super) const FILE_BYTES_MAX: u64 = 1 << 30;

pub(crate) struct Contents {
    pub(crate) entries: Vec<Entry>,
    /// The revision that was exported, if the file records it.
    pub(super) revision: Option<i64>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) key: Bytes,
    pub(crate) value: Bytes,
    /// Consul's number for applications, which etcd's data model lacks.
    pub(super) flags: u64,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Document {
    #[serde(rename = "format")]
    _format: Version,
    #[serde(default)]
    revision: serde_json::Value,
    #[serde(rename = "skipped_leased", default)]
    _skipped_leased: IgnoredAny,
    keys: Vec<Row>,
}

#[derive(Deserialize)]
enum Version {
    #[serde(rename = "skein-kv-1")]
    One,
}

/// No field is named `value`, so that text is never mistaken for Consul's base64.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object with a key and a value")]
struct Row {
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_text: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object with a key and a value")]
struct ConsulRow {
    key: String,
    #[serde(default)]
    flags: u64,
    value: Option<String>,
    #[serde(rename = "namespace", default)]
    _namespace: IgnoredAny,
    #[serde(rename = "partition", default)]
    _partition: IgnoredAny,
}

/// The text before the first [`row`].
pub(super) fn header(revision: i64) -> String {
    format!(r#"{{"format":"skein-kv-1","revision":{revision},"keys":["#)
}

/// One key on a line of printable text. `index` counts the rows before it.
pub(super) fn row(index: usize, key: &[u8], value: &[u8]) -> String {
    // JSON takes six bytes for a NUL.
    let text = |bytes: &[u8]| escape::text(bytes).filter(|text| !text.contains('\0'));
    let (key_text, value_text) = (text(key), text(value));
    let row = Row {
        key_base64: key_text.is_none().then(|| escape::base64(key)),
        value_base64: value_text.is_none().then(|| escape::base64(value)),
        key: key_text,
        value_text,
    };
    let json = serde_json::to_string(&row).expect("strings are serializable");
    let separator = if index == 0 { "" } else { "," };
    format!("{separator}\n{}", escape::json(&json))
}

/// The text after the last [`row`].
pub(super) fn footer(skipped_leased: usize) -> String {
    format!("\n],\"skipped_leased\":{skipped_leased}}}\n")
}

/// Reads either format.
pub(crate) fn parse(bytes: &[u8]) -> Result<Contents, String> {
    // A byte order mark selects the encoding. Windows PowerShell redirects output as UTF-16.
    let (text, encoding, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    if is_malformed {
        let encoding = encoding.name();
        return Err(format!("it is not valid {encoding} text; export it again"));
    }
    parse_utf8(text.as_bytes())
}

fn parse_utf8(bytes: &[u8]) -> Result<Contents, String> {
    let mut revision = None;
    let entries = match bytes.trim_ascii_start().first() {
        None => Err("it is empty; check that the export succeeded".to_owned()),
        Some(b'[') => entries(json(bytes)?, |row: ConsulRow| {
            Ok(Entry {
                key: row.key.into(),
                value: decode("value", &row.value.unwrap_or_default())?,
                flags: row.flags,
            })
        }),
        Some(_) => {
            let document: Document = json(bytes)?;
            revision = document.revision.as_i64().filter(|it| *it > 0);
            entries(document.keys, |row| {
                Ok(Entry {
                    key: either(["key", "key_base64"], row.key, row.key_base64)?,
                    value: either(
                        ["value_text", "value_base64"],
                        row.value_text,
                        row.value_base64,
                    )?,
                    flags: 0,
                })
            })
        }
    }?;
    Ok(Contents { entries, revision })
}

fn json<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    serde_json::from_slice(bytes).map_err(|error| match error.is_eof() {
        true => format!("it is truncated at line {}; export it again", error.line()),
        false => format!("{error}; expected the JSON of `skein kv export` or `consul kv export`"),
    })
}

fn entries<T>(rows: Vec<T>, convert: fn(T) -> Result<Entry, String>) -> Result<Vec<Entry>, String> {
    (1_usize..)
        .zip(rows)
        .map(|(number, row)| convert(row).map_err(|error| format!("entry {number}: {error}")))
        .collect()
}

fn either(
    fields: [&str; 2],
    text: Option<String>,
    base64: Option<String>,
) -> Result<Bytes, String> {
    match (text, base64) {
        (Some(text), None) => Ok(text.into()),
        (None, Some(base64)) => decode(fields[1], &base64),
        _ => Err(format!(
            "expected exactly one of `{}`",
            fields.join("` and `")
        )),
    }
}

fn decode(field: &str, base64: &str) -> Result<Bytes, String> {
    // The `base64` command wraps its lines.
    let bytes = STANDARD.decode(base64.replace(['\r', '\n'], ""));
    bytes
        .map(Bytes::from)
        .map_err(|_| format!("`{field}` is not valid base64"))
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn bytes() -> impl Strategy<Value = Bytes> {
        prop_oneof![
            vec(any::<u8>(), 0..8).prop_map(Bytes::from),
            vec(any::<char>(), 0..8).prop_map(|it| Bytes::from(String::from_iter(it))),
        ]
    }

    #[test]
    fn undecodable_text_is_refused_with_its_encoding() {
        for (bytes, encoding) in [
            (&b"[\"caf\xe9\"]"[..], "UTF-8"),
            (b"\xff\xfe[\0]\0\n", "UTF-16LE"),
            (b"\xfe\xff\xd8\0\0[", "UTF-16BE"),
        ] {
            let expected = format!("it is not valid {encoding} text; export it again");
            assert_eq!(parse(bytes).err(), Some(expected));
        }
    }

    proptest! {
        #[test]
        fn an_export_is_printable_and_parses_only_when_whole(
            pairs in vec((bytes(), bytes()), 0..4),
            cut: prop::sample::Index,
        ) {
            let (mut text, mut entries) = (header(7), Vec::new());
            for (key, value) in pairs {
                text += &row(entries.len(), &key, &value);
                entries.push(Entry { key, value, flags: 0 });
            }
            text += &footer(0);
            prop_assert!(!text.replace('\n', "").contains(escape::is_unprintable));
            prop_assert!(parse(&text.as_bytes()[..cut.index(text.len() - 1)]).is_err());
            let windows = format!("\u{feff}{}", text.trim_end().replace('\n', "\r\n"));
            let wide = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
            for file in [text.into_bytes(), windows.into_bytes(), wide] {
                prop_assert_eq!(&parse(&file).unwrap().entries, &entries);
            }
        }
    }
}
