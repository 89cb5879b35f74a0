//! Parses YAML (and therefore JSON) into one tree per document.
//!
//! Limits size, depth and node count, also after anchors and aliases are expanded. Plain
//! scalars are not resolved to a type here, so that `no` can stay a string.

use std::collections::{HashMap, HashSet};

use serde::de::IgnoredAny;
use serde_saphyr::granit_parser::{Event, Marker, Options, Parser, ScalarStyle, Tag};

use super::{DEPTH_MAX, Entry, NODES_MAX, Node, Position, Style, SyntaxError, Value};
use crate::expansion::ExpansionLimit;
use crate::tree::encoding::check_size;

/// The maximum nesting once aliases are expanded. Stored JSON has the same limit.
const EXPANDED_DEPTH_MAX: usize = 128;

/// Reads every document of `text`; an empty document gives none.
pub(crate) fn parse_yaml(text: &str) -> Result<Vec<Node>, SyntaxError> {
    check_size(text.len())?;
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    let mut composer = Composer::default();
    composer.usage.copies.add_input(text.len());
    let mut origin = Position { line: 1, column: 1 };
    for part in split_json_stream(text) {
        composer.parse(part, origin)?;
        let last_line = part.rsplit('\n').next().unwrap_or(part);
        origin = offset(
            origin,
            part.matches('\n').count(),
            last_line.chars().count(),
        );
    }
    Ok(composer.documents)
}

/// Splits JSON objects or arrays that follow each other, as jq prints them. YAML would need `---`
/// between them. Any other text stays in one part.
fn split_json_stream(text: &str) -> Vec<&str> {
    let begins_value = |text: &str| text.trim_ascii_start().starts_with(['{', '[']);
    let (mut parts, mut rest) = (Vec::new(), text);
    while begins_value(rest) {
        let mut values = serde_json::Deserializer::from_str(rest).into_iter::<IgnoredAny>();
        let is_json = values.next().is_some_and(|value| value.is_ok());
        match rest.split_at_checked(values.byte_offset()) {
            Some((value, after)) if is_json && begins_value(after) => {
                parts.push(value);
                rest = after;
            }
            _ => break,
        }
    }
    parts.push(rest);
    parts
}

/// The position that follows `origin` by `lines` line breaks and then `columns` characters.
fn offset(origin: Position, lines: usize, columns: usize) -> Position {
    Position {
        line: origin.line + lines,
        column: columns + if lines == 0 { origin.column } else { 1 },
    }
}

#[derive(Default)]
struct Composer {
    documents: Vec<Node>,
    open: Vec<Open>,
    anchors: HashMap<usize, Node>,
    usage: Usage,
}

/// What all documents so far have used of the limits.
#[derive(Default)]
struct Usage {
    nodes: usize,
    copies: ExpansionLimit,
}

/// Counts `more` nodes against the limit, before they are allocated.
fn count(usage: &mut Usage, more: usize, position: Position) -> Result<(), SyntaxError> {
    usage.nodes += more;
    if usage.nodes > NODES_MAX {
        let text =
            format!("more than {NODES_MAX} values, anchors and aliases counted; split the input");
        return Err(SyntaxError::new(text, position));
    }
    Ok(())
}

/// Copies a node for an anchor or alias, counting it against the limits.
fn copy(usage: &mut Usage, node: &Node, position: Position) -> Result<Node, SyntaxError> {
    count(usage, node.count(), position)?;
    let charged = usage.copies.charge(node.size());
    charged.map_err(|text| SyntaxError::new(text, position))?;
    Ok(Node {
        position,
        ..node.clone()
    })
}

/// A list or map that is still being parsed.
struct Open {
    parts: Parts,
    position: Position,
    anchor: usize,
}

enum Parts {
    List(Vec<Node>),
    Map {
        entries: Vec<Entry>,
        seen: HashSet<Box<str>>,
        key: Option<(Box<str>, Position)>,
        /// The index of the merge key. In quotes, as in JSON, `<<` is an ordinary key.
        merge: Option<usize>,
    },
}

impl Composer {
    /// Adds the documents of `text`, which starts at `origin` in the input.
    fn parse(&mut self, text: &str, origin: Position) -> Result<(), SyntaxError> {
        let position = |at: &Marker| offset(origin, at.line().saturating_sub(1), at.col());
        let mut options = Options::default();
        options.flow_nesting_limit = DEPTH_MAX;
        options.block_nesting_limit = DEPTH_MAX;
        for next in Parser::new_from_str_with_options(text, options) {
            let (event, span) = next.map_err(|error| {
                let text = format!("this is not valid YAML: {}; fix the syntax", error.info());
                SyntaxError::new(text, position(error.marker()))
            })?;
            self.take(event, position(&span.start))?;
        }
        Ok(())
    }

    fn take(&mut self, event: Event<'_>, position: Position) -> Result<(), SyntaxError> {
        match event {
            Event::DocumentStart { .. } => self.anchors.clear(),
            Event::Scalar {
                value: text,
                style,
                anchor_id,
                tag,
                ..
            } => {
                let style = scalar_style(style, tag.as_deref(), position);
                let style = style.map_err(|error| self.without_secret_tag(error))?;
                self.close(
                    Node::new(Value::Scalar(text.into(), style), position),
                    anchor_id,
                )?;
            }
            Event::SequenceStart { anchor_id, tag, .. } => {
                check_tag(tag.as_deref(), &["seq"], position)?;
                self.start(Parts::List(Vec::new()), anchor_id, position)?;
            }
            Event::MappingStart { anchor_id, tag, .. } => {
                check_tag(tag.as_deref(), &["map"], position)?;
                let parts = Parts::Map {
                    entries: Vec::new(),
                    seen: HashSet::new(),
                    key: None,
                    merge: None,
                };
                self.start(parts, anchor_id, position)?;
            }
            Event::SequenceEnd { .. } | Event::MappingEnd { .. } => {
                let Some(Open {
                    parts,
                    position,
                    anchor,
                }) = self.open.pop()
                else {
                    return Ok(());
                };
                let value = match parts {
                    Parts::List(items) => Value::List(items),
                    Parts::Map { entries, merge, .. } => Value::Map(merged(entries, merge)),
                };
                self.close(Node::new(value, position), anchor)?;
            }
            Event::Alias {
                anchor_id: anchor, ..
            } => {
                let Some(node) = self.anchors.get(&anchor) else {
                    let text = "this alias refers to a value that contains it; write the value out";
                    return Err(SyntaxError::new(text, position));
                };
                if self.open.len() + node.depth() > EXPANDED_DEPTH_MAX {
                    let text = format!(
                        "nested deeper than {EXPANDED_DEPTH_MAX} levels, aliases counted; flatten it"
                    );
                    return Err(SyntaxError::new(text, position));
                }
                let node = copy(&mut self.usage, node, position)?;
                self.close(node, 0)?;
            }
            _ => {}
        }
        Ok(())
    }

    /// In a Secret's `values`, a tag is most likely a password that starts with `!`.
    fn without_secret_tag(&self, error: SyntaxError) -> SyntaxError {
        let is_values = |open: &Open| match &open.parts {
            Parts::Map { key, .. } => key.as_ref().is_some_and(|(key, _)| &**key == "values"),
            Parts::List(_) => false,
        };
        if !self.open.iter().any(is_values) {
            return error;
        }
        let text = "YAML reads the start of this value as a tag; put the value in quotes";
        SyntaxError::new(text, error.position)
    }

    fn start(
        &mut self,
        parts: Parts,
        anchor: usize,
        position: Position,
    ) -> Result<(), SyntaxError> {
        if self.open.len() >= DEPTH_MAX {
            let text = format!("nested deeper than {DEPTH_MAX} levels; flatten it");
            return Err(SyntaxError::new(text, position));
        }
        self.open.push(Open {
            parts,
            position,
            anchor,
        });
        Ok(())
    }

    /// Adds a complete node to its parent.
    fn close(&mut self, node: Node, anchor: usize) -> Result<(), SyntaxError> {
        count(&mut self.usage, 1, node.position)?;
        if anchor != 0 {
            let kept = copy(&mut self.usage, &node, node.position)?;
            self.anchors.insert(anchor, kept);
        }
        match self.open.last_mut().map(|open| &mut open.parts) {
            None if node.is_null() => {}
            None => self.documents.push(node),
            Some(Parts::List(items)) => items.push(node),
            Some(Parts::Map {
                entries,
                seen,
                key,
                merge,
            }) => match key.take() {
                Some((key, position)) => entries.push(Entry {
                    key,
                    position,
                    node,
                }),
                None => {
                    let Value::Scalar(text, style) = node.value else {
                        let text = "a list or map cannot be a key; use a string";
                        return Err(SyntaxError::new(text, node.position));
                    };
                    if !seen.insert(text.clone()) {
                        let text = format!("`{text}` is given twice; keep one of them");
                        return Err(SyntaxError::new(text, node.position));
                    }
                    if style == Style::Plain && &*text == "<<" {
                        *merge = Some(entries.len());
                    }
                    *key = Some((text, node.position));
                }
            },
        }
        Ok(())
    }
}

/// Resolves the merge key: `<<: *base` or `<<: [*a, *b]`. The map's own fields win, then those of
/// the earlier source.
fn merged(mut entries: Vec<Entry>, merge: Option<usize>) -> Vec<Entry> {
    let is_map = |node: &Node| matches!(node.value, Value::Map(_));
    let is_merge = |entry: &Entry| match &entry.node.value {
        Value::List(items) => items.iter().all(is_map),
        _ => is_map(&entry.node),
    };
    let Some(at) = merge.filter(|at| entries.get(*at).is_some_and(is_merge)) else {
        return entries;
    };
    let sources = match entries.remove(at).node.value {
        Value::List(items) => items.into_iter().map(|item| item.value).collect(),
        map => vec![map],
    };
    let mut seen: HashSet<_> = entries.iter().map(|entry| entry.key.clone()).collect();
    for source in sources {
        if let Value::Map(inherited) = source {
            let inherited = inherited.into_iter();
            entries.extend(inherited.filter(|entry| seen.insert(entry.key.clone())));
        }
    }
    entries
}

fn scalar_style(
    style: ScalarStyle,
    tag: Option<&Tag>,
    position: Position,
) -> Result<Style, SyntaxError> {
    match tag {
        Some(tag) if tag.core_suffix() == Some("str") => Ok(Style::Quoted),
        Some(_) => check_tag(tag, &["int", "float", "bool"], position).map(|()| Style::Plain),
        None if matches!(style, ScalarStyle::Plain { .. }) => Ok(Style::Plain),
        None => Ok(Style::Quoted),
    }
}

/// Refuses any tag but the `allowed` ones of YAML's core schema.
fn check_tag(tag: Option<&Tag>, allowed: &[&str], position: Position) -> Result<(), SyntaxError> {
    let is_allowed = |tag: &Tag| tag.core_suffix().is_some_and(|it| allowed.contains(&it));
    match tag.filter(|tag| !is_allowed(tag)) {
        Some(tag) => {
            let text = format!(
                "the tag `{}` has no meaning here; remove it",
                tag.original()
            );
            Err(SyntaxError::new(text, position))
        }
        None => Ok(()),
    }
}
