//! Parses stored JSON into a tree.
//!
//! Strict: one value, and no duplicate fields. Nodes have no positions, because stored values are
//! not edited by line.

use std::fmt;

use serde::de::{Deserialize, Deserializer, Error, MapAccess, SeqAccess, Visitor};

use super::{Entry, INPUT_BYTES_MAX, Node, Position, Style, SyntaxError, Value};

/// Reads the one JSON value of `bytes`.
pub fn parse_json(bytes: &[u8]) -> Result<Node, SyntaxError> {
    if bytes.len() > INPUT_BYTES_MAX {
        let text = format!("the value has {} bytes; split it", bytes.len());
        return Err(SyntaxError::new(text, Position::default()));
    }
    serde_json::from_slice(bytes).map_err(|error| {
        let text = format!("this is not valid JSON: {error}; write it with `skein apply`");
        SyntaxError::new(
            text,
            Position {
                line: error.line(),
                column: error.column(),
            },
        )
    })
}

impl<'de> Deserialize<'de> for Node {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        let value = input.deserialize_any(ValueVisitor)?;
        Ok(Self::new(value, Position::default()))
    }
}

struct ValueVisitor;

impl ValueVisitor {
    fn bare<E>(self, word: impl fmt::Display) -> Result<Value, E> {
        Ok(Value::Scalar(word.to_string().into(), Style::Bare))
    }
}

impl<'de> Visitor<'de> for ValueVisitor {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        self.bare(value)
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        self.bare(value)
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        self.bare(value)
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        self.bare(value)
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        self.bare("null")
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(Value::Scalar(value.into(), Style::Quoted))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut input: A) -> Result<Value, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = input.next_element()? {
            items.push(item);
        }
        Ok(Value::List(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut input: A) -> Result<Value, A::Error> {
        let mut entries = Vec::new();
        while let Some((key, node)) = input.next_entry::<Box<str>, Node>()? {
            entries.push(Entry {
                key,
                position: Position::default(),
                node,
            });
        }
        let mut keys = Vec::from_iter(entries.iter().map(|entry| &*entry.key));
        keys.sort_unstable();
        if let Some([key, _]) = keys.array_windows().find(|[a, b]| a == b) {
            return Err(A::Error::custom(format_args!("`{key}` is given twice")));
        }
        Ok(Value::Map(entries))
    }
}
