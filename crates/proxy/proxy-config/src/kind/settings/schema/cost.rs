//! Bounds the work of the schema validator before it starts, because it cannot be interrupted.
//!
//! A few lines of `$ref` and `allOf` can demand exponential work. So the schema is first walked
//! along with the value, through every branch that the validator might take, against a budget.

use std::collections::HashMap;

use percent_encoding::percent_decode_str;
use regex::RegexBuilder;
use serde_json::Value as Json;

use crate::kind::settings::budget::{BYTES_PER_STEP, Budget, weight};

/// The nesting of subschemas during a check, counting each `$ref`.
const DEPTH_MAX: usize = 256;
/// The length of a pattern, of an `$id`, and of the JSON pointer to a subschema.
const TEXT_BYTES_MAX: usize = 1024;
/// A pattern is charged for the first of these sizes that its compiled form fits.
const PATTERN_SIZES: [usize; 5] = [8 << 10, 32 << 10, 128 << 10, 1 << 20, 4 << 20];

/// The structure of a schema. Subschemas are indexes into `parts`, and the root is the first.
#[derive(Default)]
pub(super) struct Outline {
    parts: Vec<Part>,
    /// The subschemas by JSON pointer and by anchor.
    targets: HashMap<String, usize>,
    /// Whether a subschema has an `$id` that changes what references mean.
    has_inner_base: bool,
}

#[derive(Default)]
struct Part {
    references: Vec<String>,
    /// The subschemas that apply to the same value.
    in_place: Vec<usize>,
    properties: HashMap<String, usize>,
    /// Those for the fields that `properties` does not name.
    other_fields: Vec<usize>,
    /// Those that may apply to any field or item.
    children: Vec<usize>,
    keys: Vec<usize>,
    /// The size of `enum`, `required` and the like.
    weight: usize,
    /// How many times more than a scan it may cost to match text against the patterns.
    pattern_factor: usize,
    compares_items: bool,
    parses_regex: bool,
}

/// The problem of a reference that cannot be followed.
pub(super) fn outside(reference: &str) -> String {
    format!("`{reference}` is not a part of the schema, and no file or URL is ever loaded")
}

impl Outline {
    /// Reads a schema, and charges for its compilation.
    pub(super) fn new(schema: &Json, budget: &mut Budget) -> Result<Self, String> {
        let mut outline = Self::default();
        outline.add(schema, String::new(), budget)?;
        let id = schema["$id"].as_str().or_else(|| schema["id"].as_str());
        let id = id.unwrap_or_default().trim_end_matches('#');
        for part in &mut outline.parts {
            for reference in &part.references {
                if outline.has_inner_base {
                    return Err("with `$ref`, only the top level may have an `$id`".to_owned());
                }
                let (base, fragment) = reference.split_once('#').unwrap_or((reference, ""));
                let target = outline
                    .targets
                    .get(&*percent_decode_str(fragment).decode_utf8_lossy());
                let target = target.filter(|_| base.is_empty() || base == id);
                part.in_place
                    .push(*target.ok_or_else(|| outside(reference))?);
            }
        }
        Ok(outline)
    }

    /// Adds the subschema at `pointer`, or a list of them as one that applies them all.
    fn add(
        &mut self,
        schema: &Json,
        pointer: String,
        budget: &mut Budget,
    ) -> Result<usize, String> {
        let (index, mut part) = (self.parts.len(), Part::default());
        check_length("the path to a subschema", &pointer)?;
        // The compiler checks it against the metaschema, and searches all the others for it.
        budget.spend(10 + pointer.len() / 8 + index / 16)?;
        self.parts.push(Part::default());
        for (position, item) in schema.as_array().into_iter().flatten().enumerate() {
            part.in_place
                .push(self.add(item, format!("{pointer}/{position}"), budget)?);
        }
        for (keyword, value) in schema.as_object().into_iter().flatten() {
            match (keyword.as_str(), value.as_str()) {
                ("$id" | "id", Some(id)) => {
                    check_length("an `$id`", id)?;
                    let (base, anchor) = id.split_once('#').unwrap_or((id, ""));
                    self.has_inner_base |= index > 0 && !base.is_empty();
                    self.add_anchor(anchor, index)?;
                }
                ("$anchor" | "$dynamicAnchor", Some(anchor)) => self.add_anchor(anchor, index)?,
                (_, Some(text)) => part.add_text(keyword, text, budget)?,
                _ => {
                    self.add_keyword(&mut part, keyword, value, join(&pointer, keyword), budget)?
                }
            }
        }
        self.parts[index] = part;
        self.targets.insert(pointer, index);
        Ok(index)
    }

    fn add_anchor(&mut self, anchor: &str, index: usize) -> Result<(), String> {
        let name = percent_decode_str(anchor).decode_utf8_lossy().into_owned();
        let is_pointer = name.is_empty() || name.starts_with('/');
        if !is_pointer
            && self
                .targets
                .insert(name, index)
                .is_some_and(|other| other != index)
        {
            return Err(format!("the anchor `{anchor}` is given twice"));
        }
        Ok(())
    }

    fn add_keyword(
        &mut self,
        part: &mut Part,
        keyword: &str,
        value: &Json,
        pointer: String,
        budget: &mut Budget,
    ) -> Result<(), String> {
        match keyword {
            "default" | "examples" | "type" => {}
            "const" | "enum" | "required" | "dependentRequired" => part.weight += weight(value),
            "uniqueItems" => part.compares_items = true,
            "properties" | "patternProperties" | "dependencies" | "dependentSchemas" | "$defs"
            | "definitions" => {
                for (name, schema) in value.as_object().into_iter().flatten() {
                    let index = self.add(schema, join(&pointer, name), budget)?;
                    match keyword {
                        "properties" => part.properties.extend([(name.clone(), index)]),
                        "patternProperties" => {
                            part.add_pattern(name, budget)?;
                            part.children.push(index);
                        }
                        "dependencies" | "dependentSchemas" => part.in_place.push(index),
                        _ => {}
                    }
                }
            }
            _ if value.is_number() => {}
            _ => {
                let index = self.add(value, pointer, budget)?;
                match keyword {
                    "allOf" | "anyOf" | "oneOf" | "not" | "if" | "then" | "else" => {
                        part.in_place.push(index)
                    }
                    "items" | "prefixItems" | "additionalItems" | "unevaluatedItems"
                    | "contains" => part.children.push(index),
                    "additionalProperties" | "unevaluatedProperties" => {
                        part.other_fields.push(index)
                    }
                    "propertyNames" => part.keys.push(index),
                    // A `$ref` may still lead there.
                    _ => {}
                }
            }
        }
        Ok(())
    }

    /// Charges for validating `value`, and returns how deep the validator may recurse.
    pub(super) fn charge(&self, value: &Json, budget: &mut Budget) -> Result<usize, String> {
        self.visit(&[0], value, 0, budget)
    }

    fn visit(
        &self,
        parts: &[usize],
        value: &Json,
        depth: usize,
        budget: &mut Budget,
    ) -> Result<usize, String> {
        let mut deepest = depth;
        for part in parts.iter().map(|index| &self.parts[*index]) {
            if depth > DEPTH_MAX {
                return Err(format!(
                    "the schema's references form a cycle, or nest deeper than {DEPTH_MAX} levels"
                ));
            }
            // Each violation holds a copy of its path.
            budget.spend(1 + depth / 8 + part.steps(value))?;
            let mut descend = |parts: &[usize], value: &Json| {
                self.visit(parts, value, depth + 1, budget)
                    .map(|it| deepest = deepest.max(it))
            };
            descend(&part.in_place, value)?;
            for item in value.as_array().into_iter().flatten() {
                descend(&part.children, item)?;
            }
            for (key, field) in value.as_object().into_iter().flatten() {
                let named = part.properties.get(key).map(std::slice::from_ref);
                descend(named.unwrap_or(&part.other_fields), field)?;
                descend(&part.children, field)?;
                if !part.keys.is_empty() {
                    descend(&part.keys, &Json::from(key.as_str()))?;
                }
            }
        }
        Ok(deepest)
    }
}

impl Part {
    fn add_text(&mut self, keyword: &str, text: &str, budget: &mut Budget) -> Result<(), String> {
        match keyword {
            "$recursiveRef" if text != "#" => return Err("`$recursiveRef` must be `#`".to_owned()),
            "$ref" | "$dynamicRef" | "$recursiveRef" => self.references.push(text.to_owned()),
            "pattern" => self.add_pattern(text, budget)?,
            "format" => self.parses_regex = text == "regex",
            _ => {}
        }
        Ok(())
    }

    fn add_pattern(&mut self, pattern: &str, budget: &mut Budget) -> Result<(), String> {
        check_length("a pattern", pattern)?;
        budget.spend(translation_steps(pattern))?;
        // In a schema, `\d` and `\w` are ASCII classes, which are no larger than `\s`.
        let classes = [
            (r"\d", r"\s"),
            (r"\w", r"\s"),
            (r"\D", r"\S"),
            (r"\W", r"\S"),
        ];
        let similar = classes.iter().fold(pattern.to_owned(), |text, (from, to)| {
            text.replace(from, to)
        });
        for size in PATTERN_SIZES {
            budget.spend(size / 64)?;
            match RegexBuilder::new(&similar).size_limit(size).build() {
                Ok(_) => {
                    self.pattern_factor += size >> 10;
                    return Ok(());
                }
                Err(regex::Error::CompiledTooBig(_)) => {}
                Err(error) => {
                    let error = error.to_string();
                    let cause = error.rsplit("error: ").next().unwrap_or_default();
                    return Err(format!("{cause} in the pattern `{pattern}`"));
                }
            }
        }
        Err(format!(
            "the repetitions are too large in the pattern `{pattern}`"
        ))
    }

    /// The work of this subschema's own keywords.
    fn steps(&self, value: &Json) -> usize {
        let scan = |text: &str| text.len() * (1 + self.pattern_factor) / BYTES_PER_STEP;
        self.weight / 4
            + match value {
                Json::String(text) if self.parses_regex => scan(text) + translation_steps(text),
                Json::String(text) => scan(text),
                Json::Array(_) if self.compares_items => weight(value),
                Json::Array(items) => items.len(),
                Json::Object(fields) => fields.keys().map(|key| 1 + scan(key)).sum(),
                _ => 0,
            }
    }
}

/// The validator parses a pattern again for each escape that it translates.
fn translation_steps(pattern: &str) -> usize {
    pattern.len() * (1 + pattern.matches('\\').count())
}

/// Extends a JSON pointer (RFC 6901).
fn join(pointer: &str, name: &str) -> String {
    format!("{pointer}/{}", name.replace('~', "~0").replace('/', "~1"))
}

fn check_length(what: &str, text: &str) -> Result<(), String> {
    match text.len() > TEXT_BYTES_MAX {
        true => Err(format!("{what} is longer than {TEXT_BYTES_MAX} bytes")),
        false => Ok(()),
    }
}
