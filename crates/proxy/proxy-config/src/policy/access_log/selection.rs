//! The `access_log` of a virtual host or route, which selects among the logs of Defaults.
//!
//! It has no path and no format, so the writer of a namespace cannot choose what a node writes where.

use std::borrow::Cow;
use std::fmt;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::value::MapAccessDeserializer;
use serde::de::{Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::condition::{LogConditions, Outcome};
use super::one_or_many::one_or_many;
use super::{AccessLog, LOGS_MAX, LogMode};
use crate::validation::Validator;
use crate::value::name::Name;

/// Which requests go to which logs. `None` disables logging.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogSelection(Option<LogSelectionSpec>);

/// Which requests of a virtual host or route go to which logs of Defaults.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct LogSelectionSpec {
    /// Writes only to the logs with these names, and to those with `mode: always`.
    ///
    /// Default: those that the virtual host names, or else all without `mode: opt_in`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(deserialize_with = "one_or_many")]
    logs: Vec<Name>,
    /// Logs only what meets this condition, or any condition of this list. A log's own `when` must
    /// hold as well.
    ///
    /// Default: every request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    when: Option<LogConditions>,
}

impl LogSelection {
    pub(crate) fn validate(&self, at: Validator<'_>) {
        let Some(LogSelectionSpec { logs, when }) = &self.0 else {
            return;
        };
        at.field("logs")
            .max_entries(logs.len(), LOGS_MAX, "remove some");
        at.field("logs").unique(logs);
        if let Some(when) = when {
            when.validate(at.field("when"));
        }
    }

    pub(crate) fn names(&self) -> &[Name] {
        self.0.as_ref().map_or(&[], |spec| &spec.logs)
    }

    /// A route's selection, with the logs of its virtual host if it names none.
    pub(crate) fn inheriting(&self, host: Option<&Self>) -> Self {
        let mut own = self.clone();
        if let (Some(spec), Some(host)) = (&mut own.0, host)
            && spec.logs.is_empty()
        {
            spec.logs = host.names().to_vec();
        }
        own
    }

    /// Whether a request is logged. `draw` is as for [`AccessLog::selects`].
    pub fn selects(&self, outcome: &Outcome<'_>, draw: impl FnMut() -> u32) -> bool {
        let when = self.0.as_ref().map(|spec| spec.when.as_ref());
        when.is_some_and(|when| when.is_none_or(|it| it.matches(outcome, draw)))
    }
}

impl AccessLog {
    /// Whether the requests that `selection` selects go to this log.
    #[inline]
    pub fn is_used_by(&self, selection: Option<&LogSelection>) -> bool {
        match selection.map(LogSelection::names) {
            None | Some([]) => self.mode != LogMode::OptIn,
            Some(names) => self.name.as_ref().is_some_and(|it| names.contains(it)),
        }
    }
}

impl fmt::Display for LogSelection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(LogSelectionSpec { logs, when }) = &self.0 else {
            return f.write_str("none");
        };
        match when {
            Some(when) => write!(f, "when {}", serde_json::json!(when))?,
            None => f.write_str("all")?,
        }
        for (index, name) in logs.iter().enumerate() {
            write!(f, "{} {name}", if index == 0 { " to" } else { "," })?;
        }
        Ok(())
    }
}

impl Serialize for LogSelection {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match &self.0 {
            None => out.serialize_str("none"),
            Some(spec) if *spec == LogSelectionSpec::default() => out.serialize_str("all"),
            Some(spec) => spec.serialize(out),
        }
    }
}

impl<'de> Deserialize<'de> for LogSelection {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        input.deserialize_any(KeywordOrMap).map(Self)
    }
}

struct KeywordOrMap;

impl<'de> Visitor<'de> for KeywordOrMap {
    type Value = Option<LogSelectionSpec>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("`none`, `all`, or a map with logs or when")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Self::Value, E> {
        match &*text.to_ascii_lowercase() {
            "none" | "off" | "false" => Ok(None),
            "all" | "on" | "true" => Ok(Some(LogSelectionSpec::default())),
            _ => Err(E::custom(format_args!(
                "unknown value {text:?}; write `none`, `all` or {{ logs: [NAME], when: errors }}, \
                 and set files and formats in Defaults"
            ))),
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, input: A) -> Result<Self::Value, A::Error> {
        LogSelectionSpec::deserialize(MapAccessDeserializer::new(input)).map(Some)
    }
}

impl JsonSchema for LogSelection {
    fn schema_name() -> Cow<'static, str> {
        "LogSelection".into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        let map = generator.subschema_for::<LogSelectionSpec>();
        json_schema!({
            "description": "`none` logs no request and `all` every one. A map selects logs and requests.",
            "anyOf": [{ "const": "none" }, { "const": "all" }, map],
        })
    }
}
