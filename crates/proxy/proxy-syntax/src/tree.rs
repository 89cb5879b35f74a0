//! A YAML or JSON document as a tree of nodes with source positions.

pub(crate) mod encoding;
pub(crate) mod json;
pub(crate) mod yaml;

use std::cell::Cell;
use std::sync::Arc;

use crate::diagnostic::Location;
use crate::expansion::VALUE_BYTES;

/// The maximum size of an input. A larger one is rejected without parsing.
pub const INPUT_BYTES_MAX: usize = 8 << 20;
/// The maximum nesting of lists and maps.
const DEPTH_MAX: usize = 64;
/// The maximum number of nodes in one input, including copies for anchors and aliases.
const NODES_MAX: usize = 2_000_000;

/// A line and a column, counted from 1; (0, 0) if unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Position {
    /// The line.
    pub line: usize,
    /// The column, in characters.
    pub column: usize,
}

impl Position {
    /// The location in the input `file`; `None` if the position is unknown.
    pub fn in_file(self, file: Arc<str>) -> Option<Location> {
        let Self { line, column } = self;
        (line > 0).then_some(Location { file, line, column })
    }
}

/// One value.
#[derive(Debug, Clone)]
pub struct Node {
    /// The content.
    pub value: Value,
    /// Where the value starts.
    pub position: Position,
    /// Set when decoding finds an error here. Later passes ignore the node.
    pub(crate) is_skipped: Cell<bool>,
}

/// What a node holds.
#[derive(Debug, Clone)]
pub enum Value {
    /// A scalar, whose type is determined by the field that it is decoded into.
    Scalar(Box<str>, Style),
    /// A list.
    List(Vec<Node>),
    /// A map, in the order of the input.
    Map(Vec<Entry>),
}

/// How a scalar was written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Style {
    /// Unquoted YAML: a string, number, boolean or null, as the field requires. In a string field,
    /// `no` is the string `no`.
    Plain,
    /// Always a string.
    Quoted,
    /// Never a string: a JSON number, boolean or null.
    Bare,
}

/// One field of a map.
#[derive(Debug, Clone)]
pub struct Entry {
    /// The key.
    pub key: Box<str>,
    /// Where the key starts.
    pub position: Position,
    /// The value.
    pub node: Node,
}

/// The input is not a valid document.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SyntaxError {
    /// `problem; remedy`.
    pub text: String,
    /// Where the error is in the input.
    pub position: Position,
}

impl SyntaxError {
    /// Creates an error from a `text` of the form `problem; remedy`.
    pub fn new(text: impl Into<String>, position: Position) -> Self {
        Self {
            text: text.into(),
            position,
        }
    }
}

impl Node {
    /// A node that starts at `position`.
    pub fn new(value: Value, position: Position) -> Self {
        Self {
            value,
            position,
            is_skipped: Cell::new(false),
        }
    }

    /// The field `key` of a map.
    pub fn field(&self, key: &str) -> Option<&Self> {
        match &self.value {
            Value::Map(entries) => entries.iter().find(|e| *e.key == *key).map(|e| &e.node),
            _ => None,
        }
    }

    /// The scalar's text, if it can be a string.
    pub fn text(&self) -> Option<&str> {
        match &self.value {
            Value::Scalar(text, Style::Plain | Style::Quoted) if !self.is_null() => Some(text),
            _ => None,
        }
    }

    /// Whether this is YAML's or JSON's null.
    pub fn is_null(&self) -> bool {
        match &self.value {
            Value::Scalar(text, Style::Plain | Style::Bare) => {
                matches!(&**text, "" | "~" | "null" | "Null" | "NULL")
            }
            _ => false,
        }
    }

    /// The position of the node at `path` (such as `routes[2].match`), or of its deepest existing
    /// ancestor.
    pub fn locate(&self, path: &str) -> Position {
        let (mut at, mut rest) = (self, path);
        while !rest.is_empty() {
            // The last key may contain dots, as a file name does.
            if let Some(node) = at.field(rest) {
                return node.position;
            }
            let step;
            (step, rest) = rest.split_once(['.', '[', ']']).unwrap_or((rest, ""));
            let next = match &at.value {
                _ if step.is_empty() => continue,
                Value::List(items) => step.parse().ok().and_then(|index: usize| items.get(index)),
                _ => at.field(step),
            };
            match next {
                Some(node) => at = node,
                None => break,
            }
        }
        at.position
    }

    /// What this subtree counts for in an [`ExpansionLimit`](crate::expansion::ExpansionLimit).
    pub fn size(&self) -> usize {
        // JSON and error messages write most control characters as six bytes.
        let size = |text: &str| {
            let escaped = text.bytes().filter(|it| *it < b' ' && *it != b'\n');
            text.len() + 5 * escaped.count()
        };
        VALUE_BYTES
            + match &self.value {
                Value::Scalar(text, _) => size(text),
                Value::List(items) => items.iter().map(Self::size).sum(),
                Value::Map(entries) => entries.iter().map(|e| size(&e.key) + e.node.size()).sum(),
            }
    }

    /// The nesting of lists and maps in this subtree.
    fn depth(&self) -> usize {
        let deepest = match &self.value {
            Value::Scalar(..) => return 0,
            Value::List(items) => items.iter().map(Self::depth).max(),
            Value::Map(entries) => entries.iter().map(|e| e.node.depth()).max(),
        };
        1 + deepest.unwrap_or(0)
    }

    /// The number of nodes in this subtree.
    fn count(&self) -> usize {
        1 + match &self.value {
            Value::Scalar(..) => 0,
            Value::List(items) => items.iter().map(Self::count).sum(),
            Value::Map(entries) => entries.iter().map(|e| e.node.count()).sum(),
        }
    }
}
