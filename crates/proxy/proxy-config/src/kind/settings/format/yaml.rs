//! Builds values from the events of an application's YAML file, by the core schema of YAML 1.2.
//!
//! Unlike Skein's own config, such a file may have any tag, and any value as a key.

use std::collections::HashMap;

use proxy_syntax::expansion::{ExpansionLimit, VALUE_BYTES};
use serde_json::{Map, Value as Json};
use serde_saphyr::granit_parser::{Event, Marker, Options, Parser, ScalarStyle, Tag};

use super::{check_depth, float};
use crate::kind::settings::budget::{BYTES_PER_STEP, Budget, weight};

/// The documents that are not empty, or one null if there are none.
pub(super) fn parse(text: &str, budget: &mut Budget) -> Result<Vec<Json>, String> {
    let located = |problem: &str, at: &Marker| {
        format!("{problem} at line {} column {}", at.line(), at.col() + 1)
    };
    let mut composer = Composer {
        documents: Vec::new(),
        open: Vec::new(),
        anchors: HashMap::new(),
        copies: ExpansionLimit::for_input(text.len()),
        budget,
    };
    for next in Parser::new_from_str_with_options(text, Options::default()) {
        let (event, span) = next.map_err(|error| located(&error.info(), error.marker()))?;
        composer
            .take(event)
            .map_err(|problem| located(&problem, &span.start))?;
    }
    if composer.documents.is_empty() {
        composer.documents.push(Json::Null);
    }
    Ok(composer.documents)
}

struct Composer<'a> {
    documents: Vec<Json>,
    /// The unfinished lists and maps, each with its anchor.
    open: Vec<(Open, usize)>,
    anchors: HashMap<usize, Json>,
    copies: ExpansionLimit,
    budget: &'a mut Budget,
}

/// Copies a value for an anchor or alias, counting it against the limits.
fn copy(value: &Json, copies: &mut ExpansionLimit, budget: &mut Budget) -> Result<Json, String> {
    let steps = weight(value);
    budget.spend(steps)?;
    copies.charge(steps * VALUE_BYTES)?;
    Ok(value.clone())
}

enum Open {
    List(Vec<Json>),
    Map(OpenMap),
}

#[derive(Default)]
struct OpenMap {
    fields: Map<String, Json>,
    /// The key whose value comes next.
    key: Option<String>,
    /// The values of `<<`.
    merged: Vec<Json>,
}

impl Composer<'_> {
    fn take(&mut self, event: Event<'_>) -> Result<(), String> {
        match event {
            Event::DocumentStart { .. } => self.anchors.clear(),
            Event::Scalar {
                value: text,
                style,
                anchor_id: anchor,
                tag,
                ..
            } => {
                let is_key =
                    matches!(self.open.last(), Some((Open::Map(map), _)) if map.key.is_none());
                let is_typed = match tag.as_deref().map(Tag::core_suffix) {
                    Some(suffix) => matches!(suffix, Some("int" | "float" | "bool" | "null")),
                    None => matches!(style, ScalarStyle::Plain { .. }),
                };
                let typed = (is_typed && !is_key).then(|| typed(&text)).flatten();
                self.close(typed.unwrap_or_else(|| Json::from(&*text)), anchor)?;
            }
            Event::SequenceStart {
                anchor_id: anchor, ..
            } => self.open.push((Open::List(Vec::new()), anchor)),
            Event::MappingStart {
                anchor_id: anchor, ..
            } => self.open.push((Open::Map(OpenMap::default()), anchor)),
            Event::SequenceEnd { .. } | Event::MappingEnd { .. } => match self.open.pop() {
                Some((Open::List(items), anchor)) => self.close(items.into(), anchor)?,
                Some((Open::Map(map), anchor)) => self.close(map.finish(), anchor)?,
                None => {}
            },
            Event::Alias {
                anchor_id: anchor, ..
            } => {
                let value = self
                    .anchors
                    .get(&anchor)
                    .ok_or("an alias refers to a value that contains it")?;
                check_depth(self.open.len() + depth(value))?;
                let value = copy(value, &mut self.copies, self.budget)?;
                self.close(value, 0)?;
            }
            _ => {}
        }
        check_depth(self.open.len())
    }

    /// Adds a complete value to its parent.
    fn close(&mut self, value: Json, anchor: usize) -> Result<(), String> {
        if anchor != 0 {
            let kept = copy(&value, &mut self.copies, self.budget)?;
            self.anchors.insert(anchor, kept);
        }
        match self.open.last_mut() {
            None if value.is_null() => {}
            None => self.documents.push(value),
            Some((Open::List(items), _)) => items.push(value),
            Some((Open::Map(map), _)) => map.push(value, self.budget)?,
        }
        Ok(())
    }
}

impl OpenMap {
    fn push(&mut self, value: Json, budget: &mut Budget) -> Result<(), String> {
        match (self.key.take(), value) {
            (Some(key), Json::Array(maps)) if key == "<<" => self.merged.extend(maps),
            (Some(key), map @ Json::Object(_)) if key == "<<" => self.merged.push(map),
            (Some(key), value) => drop(self.fields.insert(key, value)),
            (None, key) => {
                let key = key.as_str().map_or_else(|| key.to_string(), str::to_owned);
                // The escapes double with each map that is nested in a key.
                budget.spend(key.len() / BYTES_PER_STEP)?;
                if self.fields.contains_key(&key) {
                    return Err(format!("`{key}` is given twice"));
                }
                self.key = Some(key);
            }
        }
        Ok(())
    }

    fn finish(mut self) -> Json {
        for source in self.merged {
            let Json::Object(inherited) = source else {
                continue;
            };
            for (key, value) in inherited {
                self.fields.entry(key).or_insert(value);
            }
        }
        self.fields.into()
    }
}

/// The null, boolean or number that a plain scalar stands for (YAML 1.2, section 10.3.2).
fn typed(text: &str) -> Option<Json> {
    let in_radix = |prefix, radix| i64::from_str_radix(text.strip_prefix(prefix)?, radix).ok();
    let integer = text
        .parse()
        .ok()
        .or_else(|| in_radix("0x", 16))
        .or_else(|| in_radix("0o", 8));
    match (text, text.trim_start_matches(['+', '-'])) {
        ("" | "~" | "null" | "Null" | "NULL", _) => Some(Json::Null),
        ("true" | "True" | "TRUE", _) => Some(true.into()),
        ("false" | "False" | "FALSE", _) => Some(false.into()),
        (_, ".inf" | ".Inf" | ".INF") => text.replace('.', "").parse().ok().map(float),
        _ if integer.is_some() => integer.map(Json::from),
        _ => text
            .parse()
            .ok()
            .filter(|it: &f64| it.is_finite())
            .map(float),
    }
}

fn depth(value: &Json) -> usize {
    match value {
        Json::Array(items) => 1 + items.iter().map(depth).max().unwrap_or(0),
        Json::Object(fields) => 1 + fields.values().map(depth).max().unwrap_or(0),
        _ => 0,
    }
}
