//! The entries of `content_types`.

use std::fmt;
use std::str::FromStr;

use crate::value::http::is_token;
use crate::value::{ValueError, text_form};

/// RFC 6838, 4.2.
const NAME_BYTES_MAX: usize = 127;
/// An event stream would hold an encoder's memory for hours, so no wildcard matches it.
const EVENT_STREAM: &[u8] = b"text/event-stream";

/// A media type, or a range of them, in lower case.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct MediaRange {
    /// The text before the wildcard, or the whole type if there is none. Empty for `*/*`.
    prefix: String,
    /// The text after the wildcard.
    suffix: Option<String>,
}

impl MediaRange {
    /// Whether the range includes `media_type`, which has no parameters.
    pub(super) fn matches(&self, media_type: &[u8]) -> bool {
        let Some((start, rest)) = media_type.split_at_checked(self.prefix.len()) else {
            return false;
        };
        start.eq_ignore_ascii_case(self.prefix.as_bytes())
            && match &self.suffix {
                None => rest.is_empty(),
                Some(suffix) => {
                    let end = &rest[rest.len().saturating_sub(suffix.len())..];
                    end.eq_ignore_ascii_case(suffix.as_bytes())
                        && !media_type.eq_ignore_ascii_case(EVENT_STREAM)
                }
            }
    }
}

impl FromStr for MediaRange {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let is_name = |name: &str| {
            (1..=NAME_BYTES_MAX).contains(&name.len())
                && name.bytes().all(|byte| is_token(byte) && byte != b'*')
        };
        let lower = text.to_ascii_lowercase();
        let (kind, subtype) = lower.split_once('/').unwrap_or_default();
        let suffix = subtype.strip_prefix('*');
        let prefix = match suffix {
            Some("") if kind == "*" => Some(String::new()),
            _ if !is_name(kind) => None,
            None => is_name(subtype).then(|| lower.clone()),
            Some(suffix) => (suffix.is_empty() || suffix.strip_prefix('+').is_some_and(is_name))
                .then(|| format!("{kind}/")),
        };
        let suffix = suffix.map(str::to_owned);
        prefix.map(|prefix| Self { prefix, suffix }).ok_or_else(|| {
            ValueError::new(format!(
                "{text:?} is not a content type; write application/json, text/* or \
                 application/*+json, without parameters"
            ))
        })
    }
}

impl fmt::Display for MediaRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.prefix.as_str(), &self.suffix) {
            ("", _) => f.write_str("*/*"),
            (prefix, Some(suffix)) => write!(f, "{prefix}*{suffix}"),
            (whole, None) => f.write_str(whole),
        }
    }
}

text_form!(
    MediaRange,
    "A content type such as `application/json`, or a range: `text/*`, `application/*+json` or \
     `*/*`. No range includes `text/event-stream`.",
    "^[^/; ]+/[^/; ]+$"
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_types_and_ranges() {
        for (range, included, excluded) in [
            ("application/json", "Application/JSON", "application/json5"),
            ("text/*", "text/html", "text/event-stream"),
            ("text/*", "text/x", "text"),
            (
                "application/*+json",
                "application/ld+json",
                "application/json",
            ),
            (
                "application/*+json",
                "application/ld+JSON",
                "model/gltf+json",
            ),
            ("*/*", "image/png", "text/event-stream"),
            ("text/event-stream", "text/event-stream", "text/html"),
        ] {
            let parsed: MediaRange = range.to_uppercase().parse().unwrap();
            assert_eq!(parsed.to_string(), range);
            assert!(parsed.matches(included.as_bytes()), "{included}");
            assert!(!parsed.matches(excluded.as_bytes()), "{excluded}");
        }
    }

    #[test]
    fn rejects_other_text() {
        for text in [
            "",
            "json",
            "text/",
            "*/json",
            "text/h*",
            "text/*ml",
            "text/html; a=b",
        ] {
            assert!(text.parse::<MediaRange>().is_err(), "{text}");
        }
    }
}
