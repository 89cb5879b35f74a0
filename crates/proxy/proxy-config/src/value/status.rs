//! HTTP statuses and ranges of them.

use std::borrow::Cow;
use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

use schemars::JsonSchema;
use serde::de::{Error, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::ValueError;

/// The statuses of final responses.
pub(crate) const STATUSES: RangeInclusive<u16> = 200..=599;

/// One HTTP status, or an inclusive range of them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StatusRange(pub(crate) RangeInclusive<u16>);

impl StatusRange {
    /// The statuses.
    pub fn statuses(&self) -> &RangeInclusive<u16> {
        &self.0
    }
}

impl FromStr for StatusRange {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let status = |digits: &str| {
            digits
                .trim()
                .parse()
                .ok()
                .filter(|it| STATUSES.contains(it))
        };
        let (first, last) = match text.to_ascii_lowercase().strip_suffix("xx") {
            Some(class) => (status(&format!("{class}00")), status(&format!("{class}99"))),
            None => {
                let (first, last) = text.split_once('-').unwrap_or((text, text));
                (status(first), status(last))
            }
        };
        match first.zip(last) {
            Some((first, last)) if first <= last => Ok(Self(first..=last)),
            _ => Err(ValueError::new(format!(
                "{text:?} is not a status from 200 to 599 or an ascending range of them; \
                 write 204, 200-399 or 3xx"
            ))),
        }
    }
}

impl fmt::Display for StatusRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.0.start(), self.0.end()) {
            (first, last) if first == last => write!(f, "{first}"),
            (first, last) => write!(f, "{first}-{last}"),
        }
    }
}

impl Serialize for StatusRange {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for StatusRange {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        struct NumberOrText;

        impl Visitor<'_> for NumberOrText {
            type Value = StatusRange;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a status such as 204, or a range such as 200-399")
            }

            fn visit_str<E: Error>(self, text: &str) -> Result<StatusRange, E> {
                text.parse().map_err(E::custom)
            }

            fn visit_u64<E: Error>(self, number: u64) -> Result<StatusRange, E> {
                self.visit_str(&number.to_string())
            }
        }

        input.deserialize_any(NumberOrText)
    }
}

impl JsonSchema for StatusRange {
    fn schema_name() -> Cow<'static, str> {
        "StatusRange".into()
    }

    fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
        schemars::json_schema!({
            "type": ["string", "integer"],
            "description": "An HTTP status from 200 to 599 (`204`), an inclusive range \
                 (`200-399`) or a class (`3xx`).",
            "pattern": "^[2-5]([xX]{2}|[0-9]{2}( *- *[2-5][0-9]{2})?)$",
            "minimum": STATUSES.start(),
            "maximum": STATUSES.end(),
        })
    }
}
