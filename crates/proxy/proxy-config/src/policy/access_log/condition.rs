//! The conditions that select what an access log records.

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::value::MapAccessDeserializer;
use serde::de::{Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::one_or_many::one_or_many;
use crate::validation::Validator;
use crate::value::percent::Percent;
use crate::value::status::StatusRange;
use crate::value::units::Time;
use crate::value::{ValueError, text_form};

/// Every request is tested against each condition, status range and flag.
const ENTRIES_MAX: usize = 32;

/// The codes of the proxy's response flags.
pub const RESPONSE_FLAGS: [&str; 25] = [
    "NR", "NC", "UH", "UF", "UO", "UT", "UMSDR", "UC", "UR", "UPE", "DC", "DR", "DPE", "SI", "RT",
    "OM", "LC", "URX", "RL", "FD", "UAEX", "FI", "DI", "FF", "LD",
];

/// An injected delay, the only flag that does not mean a failure.
const DELAY_INJECTED: &str = "DI";

/// How a request, connection or session ended.
#[derive(Debug, Clone, Copy, Default)]
pub struct Outcome<'a> {
    /// `None` for TCP and UDP, and 0 if no response was started.
    pub status: Option<u16>,
    /// The status of a gRPC call.
    pub grpc_status: Option<u16>,
    /// The codes of its response flags.
    pub flags: &'a [&'static str],
    /// How long it took.
    pub duration: Duration,
}

impl Outcome<'_> {
    fn is_error(&self) -> bool {
        self.status.is_some_and(|code| code == 0 || code >= 400)
            || self.grpc_status.is_some_and(|code| code != 0)
            || self.flags.iter().any(|flag| *flag != DELAY_INJECTED)
    }
}

/// The value of `when`: alternatives, of which one must hold.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogConditions(Vec<LogConditionSpec>);

/// A condition for logging. All of its fields must hold.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct LogConditionSpec {
    /// `true` selects only errors, and `false` everything else. An error has a status of 400 or
    /// more, no response, a gRPC status other than OK, or a response flag other than `DI`.
    ///
    /// Default: both.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub errors: Option<bool>,
    /// The response has one of these statuses. TCP and UDP have none.
    ///
    /// Default: any status.
    #[serde(default, alias = "status", skip_serializing_if = "Vec::is_empty")]
    #[serde(deserialize_with = "one_or_many")]
    pub statuses: Vec<StatusRange>,
    /// One of these response flags is set.
    ///
    /// Default: any flags, or none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(deserialize_with = "one_or_many")]
    pub flags: Vec<FlagCode>,
    /// It took at least this long.
    ///
    /// Default: `0s`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub min_duration: Option<Time>,
    /// Selects this share at random.
    ///
    /// Default: `100`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sample_percent: Option<Percent>,
}

impl LogConditions {
    pub(super) fn as_slice(&self) -> &[LogConditionSpec] {
        &self.0
    }

    pub(super) fn validate(&self, at: Validator<'_>) {
        at.max_entries(self.0.len(), ENTRIES_MAX, "combine conditions");
        for (index, condition) in self.0.iter().enumerate() {
            let at = if self.0.len() > 1 { at.item(index) } else { at };
            let statuses = at.field("statuses");
            statuses.max_entries(condition.statuses.len(), ENTRIES_MAX, "use ranges");
            at.field("flags").unique(&condition.flags);
        }
    }

    pub(super) fn matches(&self, outcome: &Outcome<'_>, mut draw: impl FnMut() -> u32) -> bool {
        let mut conditions = self.0.iter();
        conditions.any(|condition| condition.matches(outcome, &mut draw))
    }
}

impl LogConditionSpec {
    fn matches(&self, outcome: &Outcome<'_>, draw: impl FnOnce() -> u32) -> bool {
        let Self {
            errors,
            statuses,
            flags,
            min_duration,
            sample_percent,
        } = self;
        let has_status = |range: &StatusRange| range.0.contains(&outcome.status.unwrap_or(0));
        errors.is_none_or(|wanted| wanted == outcome.is_error())
            && (statuses.is_empty() || statuses.iter().any(has_status))
            && (flags.is_empty() || flags.iter().any(|flag| outcome.flags.contains(&flag.0)))
            && min_duration.is_none_or(|min| outcome.duration >= min.0)
            && sample_percent.is_none_or(|share| draw() < share.millionths())
    }
}

impl Serialize for LogConditions {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match &*self.0 {
            [condition] => condition.serialize(out),
            conditions => conditions.serialize(out),
        }
    }
}

impl<'de> Deserialize<'de> for LogConditions {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        let items: Vec<ShortOrLong> = one_or_many(input)?;
        Ok(Self(items.into_iter().map(|item| item.0).collect()))
    }
}

/// A condition, or the word `errors` for `{ errors: true }`.
#[derive(Default)]
struct ShortOrLong(LogConditionSpec);

impl<'de> Deserialize<'de> for ShortOrLong {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        input.deserialize_any(Self::default())
    }
}

impl<'de> Visitor<'de> for ShortOrLong {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("`errors`, or a map such as { statuses: [5xx] }")
    }

    fn visit_str<E: Error>(mut self, text: &str) -> Result<Self, E> {
        if !matches!(text, "errors" | "error" | "errors_only") {
            return Err(E::custom(format_args!(
                "unknown condition `{text}`; write `errors`, or a map such as {{ statuses: [5xx] }}"
            )));
        }
        self.0.errors = Some(true);
        Ok(self)
    }

    fn visit_map<A: MapAccess<'de>>(self, input: A) -> Result<Self, A::Error> {
        LogConditionSpec::deserialize(MapAccessDeserializer::new(input)).map(Self)
    }
}

impl JsonSchema for LogConditions {
    fn schema_name() -> Cow<'static, str> {
        "LogConditions".into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        let short = json_schema!({ "const": "errors" });
        let long = generator.subschema_for::<LogConditionSpec>();
        json_schema!({
            "description": "A condition, or a list of which one must hold. `errors` is short for \
                 `{ errors: true }`.",
            "anyOf": [short, long, { "type": "array", "items": { "anyOf": [short, long] } }],
        })
    }
}

/// One of [`RESPONSE_FLAGS`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct FlagCode(&'static str);

impl FromStr for FlagCode {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let mut codes = RESPONSE_FLAGS.into_iter();
        let found = codes.find(|code| code.eq_ignore_ascii_case(text));
        found.map(Self).ok_or_else(|| {
            let all = RESPONSE_FLAGS.join(", ");
            ValueError::new(format!("unknown response flag `{text}`; use one of: {all}"))
        })
    }
}

impl fmt::Display for FlagCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

text_form!(FlagCode, "A response flag, such as `UH`.", "^[A-Za-z]+$");
