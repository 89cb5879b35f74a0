//! Reads an application's JSON, YAML or TOML file into the values that a schema describes.

mod yaml;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value as Json;

use super::budget::Budget;

/// The deepest nesting in a file. It is also the limit of the JSON parser.
const DEPTH_MAX: usize = 128;

/// The syntax of a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename = "ValueFormat", rename_all = "snake_case")]
pub enum Format {
    /// One JSON value.
    Json,
    /// Any number of YAML 1.2 documents.
    Yaml,
    /// A TOML document.
    Toml,
}

impl Format {
    pub(super) fn of(file_name: &str) -> Option<Self> {
        match &*file_name.rsplit_once('.')?.1.to_ascii_lowercase() {
            "json" => Some(Self::Json),
            "yaml" | "yml" => Some(Self::Yaml),
            "toml" => Some(Self::Toml),
            _ => None,
        }
    }

    /// Whether readers must accept a byte order mark. See RFC 8259, section 8.1.
    pub(super) fn allows_byte_order_mark(self) -> bool {
        self == Self::Yaml
    }

    /// An upper bound on the nesting that needs a large stack to parse. JSON and YAML stop at
    /// `DEPTH_MAX`, which fits on any thread.
    pub(super) fn recursion(self, text: &str) -> usize {
        match self {
            Self::Json | Self::Yaml => 0,
            Self::Toml => text.matches(['[', '{', '.']).count(),
        }
    }

    /// The documents of a file, at least one; or the problem, with its position in the file.
    pub(super) fn parse(self, text: &str, budget: &mut Budget) -> Result<Vec<Json>, String> {
        let text = text.strip_prefix('\u{feff}').unwrap_or(text);
        let (name, documents) = match self {
            Self::Json => {
                let document = serde_json::from_str(text).map_err(|error| error.to_string());
                ("JSON", document.map(|it| vec![it]))
            }
            Self::Yaml => ("YAML", yaml::parse(text, budget)),
            Self::Toml => ("TOML", parse_toml(text).map(|it| vec![it])),
        };
        documents.map_err(|problem| format!("cannot parse this as {name}: {problem}"))
    }
}

pub(super) fn position_after(before: &str) -> String {
    let line = before.matches('\n').count() + 1;
    let column = before.chars().rev().take_while(|it| *it != '\n').count() + 1;
    format!("line {line} column {column}")
}

fn parse_toml(text: &str) -> Result<Json, String> {
    let table: toml::Table = toml::from_str(text).map_err(|error| {
        let start = error.span().map_or(0, |span| span.start);
        let before = &text[..text.floor_char_boundary(start)];
        format!("{} at {}", error.message(), position_after(before))
    })?;
    from_toml(toml::Value::Table(table), 0)
}

fn from_toml(value: toml::Value, depth: usize) -> Result<Json, String> {
    check_depth(depth)?;
    match value {
        toml::Value::String(text) => Ok(text.into()),
        toml::Value::Integer(number) => Ok(number.into()),
        toml::Value::Float(number) => Ok(float(number)),
        toml::Value::Boolean(value) => Ok(value.into()),
        toml::Value::Datetime(time) => Ok(time.to_string().into()),
        toml::Value::Array(items) => items
            .into_iter()
            .map(|it| from_toml(it, depth + 1))
            .collect(),
        toml::Value::Table(fields) => {
            let fields = fields.into_iter();
            fields
                .map(|(key, it)| Ok((key, from_toml(it, depth + 1)?)))
                .collect()
        }
    }
}

/// JSON has no infinity, so a schema sees the largest number instead. It sees NaN as null.
fn float(number: f64) -> Json {
    number.clamp(f64::MIN, f64::MAX).into()
}

fn check_depth(depth: usize) -> Result<(), String> {
    match depth > DEPTH_MAX {
        true => Err(format!("nested deeper than {DEPTH_MAX} levels")),
        false => Ok(()),
    }
}
