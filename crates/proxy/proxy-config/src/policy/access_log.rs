//! Access logs: the `access_log` field of Defaults.
//!
//! It has three forms: a keyword, one log, or a list of logs. This crate parses formats and
//! evaluates conditions; the proxy supplies the values and writes the lines.

pub(crate) mod condition;
pub(crate) mod fields;
pub(crate) mod format;
mod one_or_many;
pub(crate) mod operator;
pub(crate) mod path;
pub(crate) mod selection;
#[cfg(test)]
mod tests;
pub(crate) mod time_format;

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use proxy_syntax::decode::Keyword;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::value::{MapAccessDeserializer, SeqAccessDeserializer};
use serde::de::{Error, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::validation::Validator;
use crate::value::name::Name;
use condition::{LogConditionSpec, LogConditions, Outcome};
use fields::{JsonField, LogFields};
use format::{LogFormat, Template};
use operator::Operator;
use path::LogPath;

/// Each log costs every worker a buffer, and each file costs the node a thread.
const LOGS_MAX: usize = 8;

/// The value of `access_log`. Empty if logging is disabled.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AccessLogsSpec(Vec<AccessLogSpec>);

/// One access log. It has a line for each request, TCP connection and UDP session. The operators
/// and field names are listed in [the guide](../../operate/access-logs.md).
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AccessLogSpec {
    /// The name by which virtual hosts and routes select this log.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<Name>,
    /// How the `access_log` of virtual hosts and routes affects this log.
    ///
    /// Default: `opt_out`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mode: Option<LogMode>,
    /// Writes lines of text in this format.
    ///
    /// Default: `json`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub format: Option<LogFormat>,
    /// Writes JSON objects with only these fields.
    ///
    /// Default: all standard fields.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fields: Option<LogFields>,
    /// The file to append to on each node. Its directory must exist. SIGUSR1 reopens it.
    ///
    /// Default: stdout.
    #[serde(default, alias = "file", skip_serializing_if = "Option::is_none")]
    pub path: Option<LogPath>,
    /// Logs only what meets this condition, or any condition of this list.
    ///
    /// Default: everything is logged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub when: Option<LogConditions>,
}

/// How the `access_log` of virtual hosts and routes affects a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum LogMode {
    /// Logs all traffic, except what a virtual host or route omits or sends to other logs.
    #[default]
    OptOut,
    /// Logs only the requests of the virtual hosts and routes that name it.
    OptIn,
    /// Logs all traffic, regardless of virtual hosts and routes.
    Always,
}

/// The short forms of `access_log`.
#[derive(Debug, Clone, Copy, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
enum AccessLogKeyword {
    /// No access log. The keyword is `none` because some YAML parsers read `off` as a boolean.
    None,
    /// One JSON object per request on stdout, with the standard fields.
    Json,
}

impl AccessLogsSpec {
    pub(crate) fn names(&self) -> impl Iterator<Item = &Name> {
        self.0.iter().filter_map(|log| log.name.as_ref())
    }

    pub(crate) fn validate(&self, at: Validator<'_>) {
        at.max_entries(self.0.len(), LOGS_MAX, "combine logs with a list in `when`");
        for (index, log) in self.0.iter().enumerate() {
            let at = if self.0.len() > 1 { at.item(index) } else { at };
            log.validate(at);
            let earlier = &self.0[..index.min(LOGS_MAX)];
            if let Some(name) = &log.name
                && earlier.iter().any(|it| it.name == log.name)
            {
                at.field("name").reject_duplicate(name);
            }
            at.reject_if(
                earlier.contains(log),
                "this log is given twice; keep one of them",
            );
        }
    }

    pub(crate) fn compile(&self) -> Arc<[AccessLog]> {
        self.0.iter().map(AccessLogSpec::compile).collect()
    }
}

impl AccessLogSpec {
    fn validate(&self, at: Validator<'_>) {
        let Self {
            name,
            mode,
            format,
            fields,
            path: _,
            when,
        } = self;
        at.reject_if(
            *mode == Some(LogMode::OptIn) && name.is_none(),
            "no virtual host could select this log; give it a `name`",
        );
        let is_text = format.as_ref().and_then(LogFormat::template).is_some();
        at.at_most_one(&[("format", is_text), ("fields", fields.is_some())]);
        if let Some(fields) = fields {
            fields.validate(at.field("fields"));
        }
        if let Some(when) = when {
            when.validate(at.field("when"));
        }
    }

    fn compile(&self) -> AccessLog {
        let Self {
            name,
            mode,
            format,
            fields,
            path,
            when,
        } = self;
        let layout = match (format.as_ref().and_then(LogFormat::template), fields) {
            (Some(template), _) => Layout::Text(template.clone()),
            (None, Some(fields)) => Layout::Json(fields.compile()),
            (None, None) => Layout::Json(JsonField::all_standard()),
        };
        AccessLog {
            name: name.clone(),
            mode: mode.unwrap_or_default(),
            layout,
            file: path.as_ref().and_then(LogPath::file),
            conditions: when.clone(),
        }
    }
}

/// A value that has a keyword is stored as that keyword.
impl Serialize for AccessLogsSpec {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match &*self.0 {
            [] => AccessLogKeyword::None.serialize(out),
            [log] if *log == AccessLogSpec::default() => AccessLogKeyword::Json.serialize(out),
            [log] => log.serialize(out),
            logs => logs.serialize(out),
        }
    }
}

impl<'de> Deserialize<'de> for AccessLogsSpec {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        struct AnyForm {
            is_lenient: bool,
        }

        impl<'de> Visitor<'de> for AnyForm {
            type Value = Vec<AccessLogSpec>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("`none`, `json`, a map with format, fields, path or when, or a list")
            }

            fn visit_str<E: Error>(self, text: &str) -> Result<Self::Value, E> {
                if let Some(field) = field_for_value(text) {
                    return Err(E::custom(format_args!(
                        "unknown value `{text}`; write {{ {field}: {text:?} }}"
                    )));
                }
                let word = Keyword::<E>::new(text, self.is_lenient);
                Ok(match AccessLogKeyword::deserialize(word)? {
                    AccessLogKeyword::None => Vec::new(),
                    AccessLogKeyword::Json => vec![AccessLogSpec::default()],
                })
            }

            fn visit_map<A: MapAccess<'de>>(self, input: A) -> Result<Self::Value, A::Error> {
                AccessLogSpec::deserialize(MapAccessDeserializer::new(input)).map(|log| vec![log])
            }

            fn visit_seq<A: SeqAccess<'de>>(self, input: A) -> Result<Self::Value, A::Error> {
                let items = Vec::<AccessLogsSpec>::deserialize(SeqAccessDeserializer::new(input))?;
                Ok(items.into_iter().flat_map(|item| item.0).collect())
            }
        }

        let is_lenient = input.is_human_readable();
        input.deserialize_any(AnyForm { is_lenient }).map(Self)
    }
}

/// The field of a log that `text` is a value for, if it was written in place of the keyword.
fn field_for_value(text: &str) -> Option<&'static str> {
    match text {
        "text" | "envoy" | "istio" => Some("format"),
        _ if text.contains('%') => Some("format"),
        _ if text.starts_with('/') => Some("path"),
        _ => None,
    }
}

impl JsonSchema for AccessLogsSpec {
    fn schema_name() -> Cow<'static, str> {
        "AccessLogsSpec".into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        let keyword = generator.subschema_for::<AccessLogKeyword>();
        let log = generator.subschema_for::<AccessLogSpec>();
        json_schema!({
            "description": "A keyword, one log, or a list of up to 8 logs.",
            "anyOf": [keyword, log, { "type": "array", "items": log }],
        })
    }
}

/// A compiled access log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AccessLog {
    name: Option<Name>,
    /// How virtual hosts and routes affect it.
    pub mode: LogMode,
    /// What a line contains.
    pub layout: Layout,
    /// The path of the file; `None` means stdout.
    pub file: Option<Arc<str>>,
    conditions: Option<LogConditions>,
}

/// What a line of an access log contains.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Layout {
    /// Text with operators.
    Text(Template),
    /// A JSON object.
    Json(Box<[JsonField]>),
}

impl AccessLog {
    /// The conditions of which an exchange must meet one; `None` logs all.
    pub fn conditions(&self) -> Option<&[LogConditionSpec]> {
        self.conditions.as_ref().map(LogConditions::as_slice)
    }

    /// Whether a request or connection is logged. `draw` returns a random number below
    /// [`Percent::WHOLE`](crate::compiled::Percent::WHOLE), and is called only for sampling.
    pub fn selects(&self, outcome: &Outcome<'_>, draw: impl FnMut() -> u32) -> bool {
        let conditions = self.conditions.as_ref();
        conditions.is_none_or(|conditions| conditions.matches(outcome, draw))
    }

    /// The operators that its lines use.
    pub fn operators(&self) -> Vec<&Operator> {
        match &self.layout {
            Layout::Text(template) => template.operators().collect(),
            Layout::Json(fields) => {
                let templates = fields.iter().filter_map(JsonField::template);
                templates.flat_map(Template::operators).collect()
            }
        }
    }
}
