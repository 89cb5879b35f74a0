//! Bounds the work of the schema validator before it starts, because it cannot be interrupted.
//!
//! A few lines of `$ref` and `allOf` can demand exponential work. So the schema is first walked
//! along with the value, through every branch that the validator might take, against a budget.

use std::collections::{HashMap, HashSet};

use percent_encoding::percent_decode_str;
use regex::RegexBuilder;
use serde_json::Value as Json;

use super::draft::Draft;
use super::guard;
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
    pub(super) parts: Vec<Part>,
    /// The subschemas by JSON pointer and by anchor.
    pub(super) targets: HashMap<String, usize>,
    pub(super) branches: Vec<Branch>,
    /// The pointers of unknown keywords. Their content is data, unless a reference leads there.
    unknown: HashSet<String>,
    /// The pointer of a subschema whose `$id` changes what references mean.
    inner_base: Option<String>,
    draft: Option<Draft>,
}

/// An item of `oneOf` or `anyOf`, or a `then`.
#[derive(Clone, Copy)]
pub(super) struct Branch {
    /// The part that has it in `in_place`.
    owner: usize,
    pub(super) part: usize,
    /// The subschema that a value must satisfy for the branch to matter: itself, or the `if`.
    pub(super) condition: usize,
}

pub(super) struct Reference {
    pub(super) keyword: String,
    text: String,
    pub(super) target: usize,
}

impl Reference {
    /// The JSON pointer or the anchor.
    fn fragment(&self) -> String {
        let fragment = self.text.split_once('#').map_or("", |(_, it)| it);
        percent_decode_str(fragment).decode_utf8_lossy().into()
    }

    pub(super) fn is_anchor(&self) -> bool {
        self.fragment().starts_with(|it| it != '/')
    }
}

/// A branch that the validator enters only for a value that satisfies its guard.
struct Guarded {
    branch: usize,
    guard: Json,
    /// The guard as subschemas, to charge for.
    guard_part: usize,
}

#[derive(Default)]
pub(super) struct Part {
    pub(super) pointer: String,
    pub(super) references: Vec<Reference>,
    /// The value of `type`, if the validator stops at it. Otherwise null.
    types: Json,
    /// The subschemas that apply to the same value.
    pub(super) in_place: Vec<usize>,
    guarded: Vec<Guarded>,
    pub(super) properties: HashMap<String, usize>,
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
        let mut outline = Self {
            draft: Draft::of(schema),
            ..Self::default()
        };
        outline.add(schema, String::new(), budget)?;
        outline.add_referenced_data(schema, budget)?;
        let mut ids = ["$id", "id"].into_iter().filter(|it| outline.is_id(it));
        let id = ids.find_map(|it| schema[it].as_str());
        let id = id.unwrap_or_default().trim_end_matches('#');
        for part in &mut outline.parts {
            for reference in &mut part.references {
                if let Some(pointer) = &outline.inner_base {
                    return Err(format!(
                        "with `$ref`, only the top level may have an `$id`, but `{pointer}` has one"
                    ));
                }
                let base = reference.text.split('#').next().unwrap_or_default();
                let target = outline.targets.get(&reference.fragment());
                let target = target.filter(|_| base.is_empty() || base == id);
                reference.target = *target.ok_or_else(|| outside(&reference.text))?;
                part.in_place.push(reference.target);
            }
        }
        Ok(outline)
    }

    fn is_id(&self, keyword: &str) -> bool {
        match keyword {
            "id" => self.draft.is_none_or(|it| it == Draft::V4),
            "$id" => self.draft != Some(Draft::V4),
            _ => false,
        }
    }

    /// Adds the subschemas within unknown keywords that references lead to.
    fn add_referenced_data(&mut self, schema: &Json, budget: &mut Budget) -> Result<(), String> {
        let mut next = 0;
        while let Some(part) = self.parts.get(next) {
            next += 1;
            let pointers: Vec<_> = part.references.iter().map(Reference::fragment).collect();
            for pointer in pointers {
                check_length("the path to a subschema", &pointer)?;
                let ends = pointer.match_indices('/').map(|(at, _)| at);
                let mut outer = ends.chain([pointer.len()]).map(|end| &pointer[..end]);
                if outer.any(|it| self.unknown.contains(it))
                    && let Some(target) = schema.pointer(&pointer)
                {
                    self.add(target, pointer, budget)?;
                }
            }
        }
        Ok(())
    }

    /// Records that the validator skips `branch` for a value that `guard` rejects.
    pub(super) fn add_guard(
        &mut self,
        branch: Branch,
        guard: &Json,
        budget: &mut Budget,
    ) -> Result<(), String> {
        // The compiler gets two copies. No subschema of the author's has these pointers.
        self.add(guard, format!("~{}", self.parts.len()), budget)?;
        let guard_part = self.add(guard, format!("~{}", self.parts.len()), budget)?;
        let owner = &mut self.parts[branch.owner];
        if let Some(at) = owner.in_place.iter().position(|it| *it == branch.part) {
            owner.in_place.remove(at);
            owner.guarded.push(Guarded {
                branch: branch.part,
                guard: guard.clone(),
                guard_part,
            });
        }
        Ok(())
    }

    /// Adds the subschema at `pointer`, or a list of them as one that applies them all.
    fn add(
        &mut self,
        schema: &Json,
        pointer: String,
        budget: &mut Budget,
    ) -> Result<usize, String> {
        if let Some(index) = self.targets.get(&pointer) {
            return Ok(*index);
        }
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
                (_, Some(id)) if self.is_id(keyword) => {
                    check_length("an `$id`", id)?;
                    let (base, anchor) = id.split_once('#').unwrap_or((id, ""));
                    if index > 0 && !base.is_empty() {
                        self.inner_base = Some(pointer.clone());
                    }
                    self.add_anchor(anchor, index)?;
                }
                ("$anchor" | "$dynamicAnchor", Some(anchor)) => self.add_anchor(anchor, index)?,
                (_, Some(text)) => part.add_text(keyword, text, budget)?,
                _ => {
                    self.add_keyword(&mut part, keyword, value, join(&pointer, keyword), budget)?
                }
            }
        }
        // The older drafts ignore everything beside a `$ref`.
        let ignores_type = |draft| draft < Draft::V2019 && schema.get("$ref").is_some();
        if !self.draft.is_none_or(ignores_type) {
            part.types = schema["type"].clone();
        }
        let find = |keyword| self.targets.get(&join(&pointer, keyword)).copied();
        if schema.get("then").is_some()
            && let (Some(condition), Some(then)) = (find("if"), find("then"))
        {
            self.branches.push(Branch {
                owner: index,
                part: then,
                condition,
            });
        }
        part.pointer.clone_from(&pointer);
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
            // It becomes a subschema, which takes a step.
            "multipleOf" => part.weight += 4,
            _ if value.is_number() => {}
            "anyOf" | "oneOf" => {
                let owner = self.add(value, pointer, budget)?;
                part.in_place.push(owner);
                let items = self.parts[owner].in_place.iter();
                let items = items.filter(|_| value.is_array());
                self.branches.extend(items.map(|&part| Branch {
                    owner,
                    part,
                    condition: part,
                }));
            }
            "allOf" | "not" | "if" | "then" | "else" => {
                part.in_place.push(self.add(value, pointer, budget)?);
            }
            "items" | "prefixItems" | "additionalItems" | "unevaluatedItems" | "contains" => {
                part.children.push(self.add(value, pointer, budget)?);
            }
            "additionalProperties" | "unevaluatedProperties" => {
                part.other_fields.push(self.add(value, pointer, budget)?);
            }
            "propertyNames" => part.keys.push(self.add(value, pointer, budget)?),
            // It is never applied, but its `$id` and anchors count.
            "contentSchema" => {
                self.add(value, pointer, budget)?;
            }
            _ => {
                budget.spend(pointer.len() / BYTES_PER_STEP)?;
                self.unknown.insert(pointer);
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
            if !guard::has_type(value, &part.types) {
                continue;
            }
            let mut descend = |parts: &[usize], value: &Json| {
                self.visit(parts, value, depth + 1, budget)
                    .map(|it| deepest = deepest.max(it))
            };
            descend(&part.in_place, value)?;
            for guarded in &part.guarded {
                // A step covers two passes over a guard, since only one of them builds errors.
                descend(&[guarded.guard_part], value)?;
                if guard::admits(&guarded.guard, value) {
                    descend(&[guarded.branch], value)?;
                }
            }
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
    /// The subschemas that apply to the value or to its parts.
    pub(super) fn subschemas(&self) -> impl Iterator<Item = usize> {
        let lists = [&self.in_place, &self.other_fields, &self.children];
        let named = self.properties.values();
        lists.into_iter().flatten().chain(named).copied()
    }

    fn add_text(&mut self, keyword: &str, text: &str, budget: &mut Budget) -> Result<(), String> {
        match keyword {
            "$recursiveRef" if text != "#" => return Err("`$recursiveRef` must be `#`".to_owned()),
            "$ref" | "$dynamicRef" | "$recursiveRef" => self.references.push(Reference {
                keyword: keyword.to_owned(),
                text: text.to_owned(),
                target: 0,
            }),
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
            "the repetitions are too large for {} MiB in the pattern `{pattern}`",
            PATTERN_SIZES[PATTERN_SIZES.len() - 1] >> 20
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
pub(super) fn join(pointer: &str, name: &str) -> String {
    format!("{pointer}/{}", name.replace('~', "~0").replace('/', "~1"))
}

fn check_length(what: &str, text: &str) -> Result<(), String> {
    match text.len() > TEXT_BYTES_MAX {
        true => Err(format!("{what} is longer than {TEXT_BYTES_MAX} bytes")),
        false => Ok(()),
    }
}
