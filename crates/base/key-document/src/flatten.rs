//! Turns a document into keys.

use std::collections::BTreeSet;

use serde_json::Number;

use crate::encoding::Encoding;
use crate::render::write_string;
use crate::tree::DEPTH_MAX;

/// A reference to a node of a parsed document, whose parser has limited its depth.
pub trait Source<'a>: Copy {
    /// The node's content.
    fn shape(self) -> Shape<'a, Self>;
}

/// The content of a node.
#[derive(Debug)]
pub enum Shape<'a, N> {
    /// A name without a value.
    Missing,
    /// A scalar in quotes, which is always a string.
    Quoted(&'a str),
    /// A scalar without quotes. In JSON it is a string, unless it is written like a JSON number,
    /// or like a boolean or null of YAML 1.2.
    Plain(&'a str),
    /// The items of a list.
    List(Vec<N>),
    /// The entries of a map.
    Map(Vec<(&'a str, N)>),
}

/// A node that cannot be stored.
#[derive(Debug)]
pub struct Refusal<N> {
    /// The node.
    pub node: N,
    /// Its key, with the prefix.
    pub key: Vec<u8>,
    /// `problem; remedy`, as a predicate of the key.
    pub problem: &'static str,
}

/// Passes each leaf of a map's `entries` to `add`, with its key below `prefix` and its value.
///
/// # Errors
/// The first refusal, or the first error of `add`.
pub fn flatten<'a, N: Source<'a>, E: From<Refusal<N>>>(
    entries: Vec<(&'a str, N)>,
    prefix: &[u8],
    encoding: Encoding,
    add: &mut impl FnMut(N, Vec<u8>, String) -> Result<(), E>,
) -> Result<(), E> {
    flatten_level(entries, prefix, encoding, 1, add)
}

fn flatten_level<'a, N: Source<'a>, E: From<Refusal<N>>>(
    entries: Vec<(&'a str, N)>,
    prefix: &[u8],
    encoding: Encoding,
    depth: usize,
    add: &mut impl FnMut(N, Vec<u8>, String) -> Result<(), E>,
) -> Result<(), E> {
    let is_text = encoding == Encoding::Text;
    for (name, node) in entries {
        let mut key = [prefix, name.as_bytes()].concat();
        let value = match node.shape() {
            _ if name.is_empty() => Err("has an entry without a name; name it"),
            _ if prefix.ends_with(b"/") && name.starts_with('/') => {
                Err("has a double slash; remove the `/` from the start of the name")
            }
            Shape::Missing => Err("has no value; write \"\" for an empty one, or quote the value"),
            Shape::Quoted(text) | Shape::Plain(text) if is_text => Ok(text.to_owned()),
            Shape::Map(nested) if nested.is_empty() && is_text => {
                Err("is an empty map; remove it, or quote it to store it as a value")
            }
            Shape::Map(nested) if !nested.is_empty() && (is_text || depth < DEPTH_MAX) => {
                if !key.ends_with(b"/") {
                    key.push(b'/');
                }
                flatten_level(nested, &key, encoding, depth + 1, add)?;
                continue;
            }
            shape => {
                let mut json = String::new();
                write_json(&mut json, shape).map(|()| json)
            }
        };
        match value {
            Ok(value) => add(node, key, value)?,
            Err(problem) => return Err(Refusal { node, key, problem }.into()),
        }
    }
    Ok(())
}

fn write_json<'a, N: Source<'a>>(
    out: &mut String,
    shape: Shape<'a, N>,
) -> Result<(), &'static str> {
    let mut separator = "";
    match shape {
        Shape::Missing | Shape::Plain("null" | "Null" | "NULL") => out.push_str("null"),
        Shape::Plain("true" | "True" | "TRUE") => out.push_str("true"),
        Shape::Plain("false" | "False" | "FALSE") => out.push_str("false"),
        Shape::Plain(text) if text.parse::<Number>().is_ok() => out.push_str(text),
        Shape::Plain(text) | Shape::Quoted(text) => write_string(out, text),
        Shape::List(items) => {
            out.push('[');
            for item in items {
                out.push_str(std::mem::replace(&mut separator, ","));
                write_json(out, item.shape())?;
            }
            out.push(']');
        }
        Shape::Map(entries) => {
            let mut names = BTreeSet::new();
            out.push('{');
            for (name, node) in entries {
                if !names.insert(name) {
                    return Err("contains a name that is given twice; keep one of them");
                }
                out.push_str(std::mem::replace(&mut separator, ","));
                write_string(out, name);
                out.push(':');
                write_json(out, node.shape())?;
            }
            out.push('}');
        }
    }
    Ok(())
}
