//! Turns a document into keys that read back as the same document, or refuses it.

use crate::encoding::{Encoding, check_json};
use crate::render::write_string;
use crate::scalar::Scalar;
use crate::tree::DEPTH_MAX;

/// A refusal lists no more fields than this.
const REFUSED_FIELDS_MAX: usize = 20;

/// A reference to a node of a parsed document, whose parser has limited its depth.
pub trait Source<'a>: Copy {
    /// The node's content.
    fn shape(self) -> Shape<'a, Self>;
}

/// The content of a node.
#[derive(Debug)]
pub enum Shape<'a, N> {
    /// A scalar in quotes, which is always a string.
    Quoted(&'a str),
    /// A scalar without quotes, which has the type that YAML 1.2 gives it.
    Plain(&'a str),
    /// The items of a list.
    List(Vec<N>),
    /// The entries of a map, whose names are distinct.
    Map(Vec<(&'a str, N)>),
}

/// How the scalars of a document become values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Conversion {
    /// Strings and numbers are stored as their text. A boolean or a null is refused, because a
    /// program would take the text `false` for true.
    Text,
    /// Every scalar is stored as its text, and one in a list as a string if its type is in doubt.
    ForcedText,
    /// Every value is stored as JSON.
    Json,
}

impl From<Encoding> for Conversion {
    fn from(encoding: Encoding) -> Self {
        match encoding {
            Encoding::Text => Self::Text,
            Encoding::Json => Self::Json,
        }
    }
}

/// Why a field cannot be stored. It displays as `problem; remedy`, a predicate of the field's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Problem {
    /// `true` or `false`, as text.
    #[error("is a boolean, which programs would get as text")]
    Boolean,
    /// A null in any spelling, as text.
    #[error("is null or has no value, which text cannot express")]
    Null,
    /// As text, it would have no key.
    #[error("is an empty map, which text cannot express")]
    EmptyMap,
    /// As text, the name of a nested map's entry is empty or contains `/`.
    #[error("has a name that is empty or contains `/`, which would be read as other names")]
    NestedName,
    /// The same in the outermost map, which has no key of its own to be stored in.
    #[error(
        "has a name that is empty or contains `/`, which would be read as other names; write \
         `a/b: 1` as `a: {{ b: 1 }}`, or move the entry into a map of a JSON prefix"
    )]
    OuterName,
    /// `yes`, `no`, `on` or `off`.
    #[error(
        "is a boolean in YAML 1.1, but text in YAML 1.2; write true or false, or put it in quotes"
    )]
    AmbiguousBoolean,
    /// Such as `0644` or `1_000`.
    #[error(
        "is a number that YAML 1.1 and 1.2 read differently; write it as a plain decimal number, \
         or put it in quotes"
    )]
    AmbiguousNumber,
    /// Such as `.inf` or `1e999`.
    #[error("is a number that JSON cannot hold; put it in quotes")]
    OutOfRange,
    /// It has more levels than keys or JSON may have.
    #[error("is nested too deeply; flatten it")]
    TooDeep,
}

impl Problem {
    /// Whether [`Conversion::Json`] would store the field.
    pub fn needs_json(self) -> bool {
        matches!(
            self,
            Self::Boolean | Self::Null | Self::EmptyMap | Self::NestedName
        )
    }
}

/// The first fields of a document that cannot be stored.
#[derive(Debug)]
pub struct Refusal<N> {
    /// At least one.
    pub fields: Vec<RefusedField<N>>,
}

/// A field that cannot be stored.
#[derive(Debug)]
pub struct RefusedField<N> {
    /// Its value.
    pub node: N,
    /// Its key with the prefix, and then its path within the key's value, such as `shop/hosts[2]`.
    pub name: Vec<u8>,
    /// The reason.
    pub problem: Problem,
}

/// Passes each leaf of a map's `entries` to `add`, with its key below `prefix` and its value.
///
/// In JSON, a map whose names cannot be levels of a key, such as URLs, is one leaf.
///
/// # Errors
/// The refused fields, or the first error of `add`. The leaves that were added are then incomplete.
pub fn flatten<'a, N: Source<'a>, E: From<Refusal<N>>>(
    entries: Vec<(&'a str, N)>,
    prefix: &[u8],
    conversion: impl Into<Conversion>,
    add: &mut impl FnMut(N, Vec<u8>, String) -> Result<(), E>,
) -> Result<(), E> {
    let mut walk = Walk {
        conversion: conversion.into(),
        path: prefix.to_vec(),
        refused: Vec::new(),
    };
    walk.add_entries(entries, 1, add)?;
    if walk.refused.is_empty() {
        return Ok(());
    }
    let fields = walk.refused;
    Err(Refusal { fields }.into())
}

fn is_level(name: &str) -> bool {
    !name.is_empty() && !name.contains('/')
}

struct Walk<N> {
    conversion: Conversion,
    /// The name of the current node.
    path: Vec<u8>,
    refused: Vec<RefusedField<N>>,
}

impl<'a, N: Source<'a>> Walk<N> {
    fn add_entries<E>(
        &mut self,
        entries: Vec<(&'a str, N)>,
        depth: usize,
        add: &mut impl FnMut(N, Vec<u8>, String) -> Result<(), E>,
    ) -> Result<(), E> {
        let (is_text, parent) = (self.conversion != Conversion::Json, self.path.len());
        let has_keys = |nested: &[(&str, N)]| {
            let fits = is_text || nested.iter().all(|(name, _)| is_level(name));
            fits && !nested.is_empty() && depth < DEPTH_MAX
        };
        for (name, node) in entries {
            self.path.truncate(parent);
            self.path.extend(name.as_bytes());
            let value = match node.shape() {
                _ if !is_level(name) && depth == 1 => Err(Problem::OuterName),
                _ if !is_level(name) => Err(Problem::NestedName),
                Shape::Map(nested) if has_keys(&nested) => {
                    self.path.push(b'/');
                    self.add_entries(nested, depth + 1, add)?;
                    continue;
                }
                Shape::Map(nested) if is_text && nested.is_empty() => Err(Problem::EmptyMap),
                Shape::Map(_) if is_text => Err(Problem::TooDeep),
                Shape::Quoted(text) if is_text => Ok(text.to_owned()),
                Shape::Plain(text) if is_text => self.text_of(text),
                _ => self.json_of(node),
            };
            match value {
                Ok(value) => add(node, self.path.clone(), value)?,
                Err(problem) => self.refuse(node, problem),
            }
        }
        Ok(())
    }

    fn refuse(&mut self, node: N, problem: Problem) {
        if self.refused.len() < REFUSED_FIELDS_MAX {
            self.refused.push(RefusedField {
                node,
                name: self.path.clone(),
                problem,
            });
        }
    }

    fn text_of(&self, plain: &str) -> Result<String, Problem> {
        match Scalar::of(plain) {
            _ if self.conversion == Conversion::ForcedText => Ok(plain.to_owned()),
            Scalar::Null => Err(Problem::Null),
            Scalar::Boolean(_) => Err(Problem::Boolean),
            Scalar::OldBoolean => Err(Problem::AmbiguousBoolean),
            _ => Ok(plain.to_owned()),
        }
    }

    fn json_of(&mut self, node: N) -> Result<String, Problem> {
        let mut json = String::new();
        self.write_json(&mut json, node);
        // Readers make the same check, which only the depth can fail here.
        check_json(json.as_bytes()).map_err(|_| Problem::TooDeep)?;
        Ok(json)
    }

    fn write_json(&mut self, out: &mut String, node: N) {
        let (mut separator, parent) = ("", self.path.len());
        match node.shape() {
            Shape::Quoted(text) => write_string(out, text),
            Shape::Plain(text) => self.write_plain(out, node, text),
            Shape::List(items) => {
                out.push('[');
                for (index, item) in items.into_iter().enumerate() {
                    out.push_str(std::mem::replace(&mut separator, ","));
                    self.path.extend(format!("[{index}]").bytes());
                    self.write_json(out, item);
                    self.path.truncate(parent);
                }
                out.push(']');
            }
            Shape::Map(entries) => {
                out.push('{');
                for (name, item) in entries {
                    out.push_str(std::mem::replace(&mut separator, ","));
                    write_string(out, name);
                    out.push(':');
                    self.path.push(b'/');
                    self.path.extend(name.as_bytes());
                    self.write_json(out, item);
                    self.path.truncate(parent);
                }
                out.push('}');
            }
        }
    }

    fn write_plain(&mut self, out: &mut String, node: N, text: &str) {
        let doubt = match Scalar::of(text) {
            Scalar::Null => return out.push_str("null"),
            Scalar::Boolean(value) => return out.push_str(&value.to_string()),
            Scalar::Number(json) => return out.push_str(&json),
            Scalar::String => return write_string(out, text),
            Scalar::OldBoolean => Problem::AmbiguousBoolean,
            Scalar::AmbiguousNumber => Problem::AmbiguousNumber,
            Scalar::OutOfRange => Problem::OutOfRange,
        };
        write_string(out, text);
        if self.conversion != Conversion::ForcedText {
            self.refuse(node, doubt);
        }
    }
}
