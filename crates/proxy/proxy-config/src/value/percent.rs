//! Fractional percentages.

use std::fmt;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A percentage from 0 to 100, with a resolution of one millionth of the whole.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Percent(u32);

impl Percent {
    /// 100 percent, in millionths.
    pub const WHOLE: u32 = 1_000_000;

    /// The share in millionths of the whole.
    pub fn millionths(self) -> u32 {
        self.0
    }

    fn number(self) -> f64 {
        f64::from(self.0) / 10_000.0
    }
}

impl Default for Percent {
    fn default() -> Self {
        Self(Self::WHOLE)
    }
}

impl fmt::Display for Percent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.number())
    }
}

impl Serialize for Percent {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match self.0 % 10_000 {
            0 => out.serialize_u32(self.0 / 10_000),
            _ => out.serialize_f64(self.number()),
        }
    }
}

impl<'de> Deserialize<'de> for Percent {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        let number = f64::deserialize(input)?;
        if !(0.0..=100.0).contains(&number) {
            let error = format!("`{number}` is not a percentage; set 0 to 100, such as 0.5");
            return Err(serde::de::Error::custom(error));
        }
        // The range was checked above, so the cast is exact.
        #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
        let millionths = (number * 10_000.0).round() as u32;
        Ok(Self(millionths))
    }
}

impl JsonSchema for Percent {
    fn schema_name() -> std::borrow::Cow<'static, str> {
        "Percent".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({
            "type": "number", "minimum": 0, "maximum": 100,
            "description": "A percentage.",
        })
    }
}
