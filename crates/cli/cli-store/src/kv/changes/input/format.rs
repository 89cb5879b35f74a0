//! Parses a file of `kv apply`, in the format that its name implies.

use std::path::Path;
use std::sync::Arc;

use cli_base::error::{CommandError, DiagnosticLine};
use key_document::parse_properties;
use proxy_config::secret::parse_env_file;
use proxy_syntax::tree::{Node, Position, Style, Value};
use proxy_syntax::{Diagnostic, decode_text, only_document};
use serde::de::IgnoredAny;
use toml::de::{DeTable, DeValue};

use super::document::{Content, Entries, Field, merge};
use crate::kv::changes::interaction::invalid;

/// The deepest nesting in TOML, as in YAML.
const DEPTH_MAX: usize = 64;

pub(super) enum Parsed {
    Map(Entries),
    /// The output of `kv export`.
    Export,
}

#[derive(Clone, Copy)]
enum Format {
    Yaml,
    Json,
    Toml,
    Env,
    Properties,
}

impl Format {
    fn of(path: &Path) -> Self {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let name = name.to_ascii_lowercase();
        // From the end, so that `.env.production` and `config.toml.example` have a format.
        let known = |extension| match extension {
            "yaml" | "yml" => Some(Self::Yaml),
            "json" => Some(Self::Json),
            "toml" => Some(Self::Toml),
            "env" => Some(Self::Env),
            "properties" => Some(Self::Properties),
            _ => None,
        };
        let extensions = name.split_once('.').unwrap_or_default().1;
        extensions.rsplit('.').find_map(known).unwrap_or(Self::Yaml)
    }

    fn expected(self) -> &'static str {
        match self {
            Self::Yaml => {
                "expected a YAML or JSON map of names to values, or a file name that ends in \
                 .toml, .env or .properties"
            }
            Self::Json => "expected a JSON map of names to values",
            Self::Toml => "expected TOML",
            Self::Env | Self::Properties => "expected lines of NAME=value",
        }
    }
}

/// Adds to `warnings` the values that other programs would read differently.
pub(super) fn parse(
    path: &Path,
    bytes: &[u8],
    warnings: &mut Vec<String>,
) -> Result<Parsed, CommandError> {
    let format = Format::of(path);
    let refuse = |diagnostics: Vec<Diagnostic>| CommandError {
        diagnostics: diagnostics.iter().map(DiagnosticLine::from).collect(),
        ..invalid(path, format.expected())
    };
    let file = File(path.display().to_string().into());
    let text = decode_text(&file.0, bytes).map_err(refuse)?;
    let text = text.trim_start_matches('\u{feff}');
    let parsed = match format {
        Format::Yaml => file.yaml(text),
        Format::Json => file.json(text),
        Format::Toml => file.toml(text).map(Parsed::Map),
        Format::Env => file.env(text, warnings).map(Parsed::Map),
        Format::Properties => file.properties(text).map(Parsed::Map),
    };
    parsed.map_err(refuse)
}

/// The name of the file that is being parsed.
struct File(Arc<str>);

impl File {
    fn field(&self, content: Content, position: Position) -> Field {
        Field {
            content,
            file: Arc::clone(&self.0),
            position,
        }
    }

    fn error(&self, text: &str, position: Position) -> Vec<Diagnostic> {
        vec![Diagnostic::new("", "", text).at(position.in_file(Arc::clone(&self.0)))]
    }

    fn yaml(&self, text: &str) -> Result<Parsed, Vec<Diagnostic>> {
        let Some(document) = only_document(&self.0, "", text)? else {
            return Ok(Parsed::Map(Vec::new()));
        };
        if document.field("format").and_then(Node::text) == Some("skein-kv-1") {
            return Ok(Parsed::Export);
        }
        match self.yaml_content(document.value) {
            Content::Map(entries) => Ok(Parsed::Map(entries)),
            _ => Err(Vec::new()),
        }
    }

    fn yaml_content(&self, value: Value) -> Content {
        let field = |node: Node, position| self.field(self.yaml_content(node.value), position);
        match value {
            // The parser reports a missing value as `~`.
            Value::Scalar(text, Style::Plain) if matches!(&*text, "" | "~") => {
                Content::Plain("null".to_owned())
            }
            Value::Scalar(text, Style::Plain | Style::Bare) => Content::Plain(text.into()),
            Value::Scalar(text, Style::Quoted) => Content::String(text.into()),
            Value::List(items) => Content::List(Vec::from_iter(items.into_iter().map(|item| {
                let position = item.position;
                field(item, position)
            }))),
            Value::Map(entries) => {
                let entries = entries.into_iter();
                Content::Map(Vec::from_iter(
                    entries.map(|it| (it.key.into(), field(it.node, it.position))),
                ))
            }
        }
    }

    /// The YAML parser keeps positions and digits, but would take a `// comment` for a name.
    fn json(&self, text: &str) -> Result<Parsed, Vec<Diagnostic>> {
        match serde_json::from_str::<IgnoredAny>(text) {
            Err(error) if !text.trim().is_empty() => {
                let text = format!("{error}; fix the syntax, and remove any comments");
                Err(self.error(&text, Position::default()))
            }
            _ => self.yaml(text),
        }
    }

    fn toml(&self, text: &str) -> Result<Entries, Vec<Diagnostic>> {
        // The parser would keep a carriage return in a string of several lines.
        let text = &text.replace("\r\n", "\n");
        let after_newlines = text.match_indices('\n').map(|(at, _)| at + 1);
        let toml = Toml {
            file: self,
            text,
            line_starts: std::iter::once(0).chain(after_newlines).collect(),
        };
        let table = DeTable::parse(text).map_err(|error| {
            let position = error.span().map(|span| toml.position(span.start));
            self.error(error.message(), position.unwrap_or_default())
        })?;
        toml.entries(table.get_ref(), 1)
    }

    fn env(&self, text: &str, warnings: &mut Vec<String>) -> Result<Entries, Vec<Diagnostic>> {
        let unknown = Position::default();
        let file = parse_env_file(text).map_err(|it| self.error(&it.to_string(), unknown))?;
        warnings.extend(file.warnings.iter().map(|it| format!("{}: {it}", self.0)));
        let entry = |(name, value)| (name, self.field(Content::String(value), unknown));
        Ok(file.variables.into_iter().map(entry).collect())
    }

    fn properties(&self, text: &str) -> Result<Entries, Vec<Diagnostic>> {
        let properties = parse_properties(text)
            .map_err(|error| self.error(&error.to_string(), Position::default()))?;
        let assignments = properties.into_iter().map(|property| {
            let (line, value) = (property.line, Content::String(property.value));
            let position = Position { line, column: 1 };
            (property.name, self.field(value, position))
        });
        let mut entries = Vec::new();
        merge(&mut entries, assignments.collect());
        Ok(entries)
    }
}

struct Toml<'a> {
    file: &'a File,
    text: &'a str,
    line_starts: Vec<usize>,
}

impl Toml<'_> {
    fn position(&self, offset: usize) -> Position {
        let line = self.line_starts.partition_point(|start| *start <= offset);
        let before = &self.text[self.line_starts[line - 1]..self.text.floor_char_boundary(offset)];
        let column = before.chars().count() + 1;
        Position { line, column }
    }

    fn entries(&self, table: &DeTable<'_>, depth: usize) -> Result<Entries, Vec<Diagnostic>> {
        let mut entries = Vec::from_iter(table.iter());
        entries.sort_by_key(|(name, _)| name.span().start);
        let entries = entries.into_iter().map(|(name, value)| {
            let field = self.field(value, self.position(name.span().start), depth)?;
            Ok((name.get_ref().to_string(), field))
        });
        entries.collect()
    }

    fn field(
        &self,
        value: &toml::Spanned<DeValue<'_>>,
        position: Position,
        depth: usize,
    ) -> Result<Field, Vec<Diagnostic>> {
        let error = |text: &str| self.file.error(text, position);
        if depth > DEPTH_MAX {
            let text = format!("nested deeper than {DEPTH_MAX} levels; flatten it");
            return Err(error(&text));
        }
        let content = match value.get_ref() {
            DeValue::String(text) => Content::String(text.to_string()),
            DeValue::Datetime(_) => Content::String(self.text[value.span()].to_owned()),
            DeValue::Boolean(value) => Content::Plain(value.to_string()),
            DeValue::Integer(number) => i128::from_str_radix(number.as_str(), number.radix())
                .map(|it| Content::Plain(it.to_string()))
                .map_err(|_| error("this number is too large; put it in quotes"))?,
            DeValue::Float(number) if number.as_str().ends_with(char::is_alphabetic) => {
                return Err(error("`inf` and `nan` cannot be stored; put it in quotes"));
            }
            DeValue::Float(number) => Content::Plain(number.as_str().to_owned()),
            DeValue::Array(items) => {
                let items = items.iter().map(|it| self.field(it, position, depth + 1));
                Content::List(items.collect::<Result<_, _>>()?)
            }
            DeValue::Table(table) => Content::Map(self.entries(table, depth + 1)?),
        };
        Ok(self.file.field(content, position))
    }
}
