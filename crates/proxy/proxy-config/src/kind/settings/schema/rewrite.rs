//! Rewrites a schema into an equivalent one that the validator checks exactly, and with less work.

use std::collections::BTreeMap;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Map, Number, Value as Json, json};

use super::cost::{Outline, Part, join};
use super::draft::Draft;
use super::guard;
use super::multiple_of::FORMATS;
use crate::kind::settings::budget::{Budget, weight};

/// How many `$ref` and `allOf` in a row are followed to find a guard.
const HOPS_MAX: usize = 8;

/// Rewrites `source`, and adds its guards to `outline`. Returns the new schema, which needs format
/// assertions, and the divisors of its [`FORMATS`].
pub(super) fn rewrite(
    source: &Json,
    draft: Draft,
    outline: &mut Outline,
    budget: &mut Budget,
) -> (Json, Vec<Number>) {
    let mut schema = source.clone();
    let divisors = replace_keywords(&mut schema, draft, outline);
    let mut guards = BTreeMap::new();
    // Guards only save work, so a schema that cannot afford them all is used with fewer.
    budget.with_half(|budget| find_guards(source, draft, outline, &mut guards, budget).is_ok());
    for part in &outline.parts {
        for reference in &part.references {
            let target = &outline.parts[reference.target].pointer;
            let (mut old, mut new) = (String::new(), "#".to_owned());
            let mut has_moved = false;
            for token in target.split('/').skip(1) {
                old.extend(["/", token]);
                new.push('/');
                new.extend(utf8_percent_encode(token, NON_ALPHANUMERIC));
                if guards.contains_key(&old) {
                    new.push_str(guard::inner_pointer(draft));
                    has_moved = true;
                }
            }
            // An anchor moves with its subschema.
            if has_moved
                && !reference.is_anchor()
                && let Some(text) = schema.pointer_mut(&join(&part.pointer, &reference.keyword))
            {
                *text = new.into();
            }
        }
    }
    // Inner branches come first, while their pointers still hold.
    for (pointer, guard) in guards.iter().rev() {
        if let Some(branch) = schema.pointer_mut(pointer) {
            guard::wrap(branch, guard, draft);
        }
    }
    (schema, divisors)
}

/// Replaces each `multipleOf` by a format, and removes the formats that are only annotations.
fn replace_keywords(schema: &mut Json, draft: Draft, outline: &Outline) -> Vec<Number> {
    let mut divisors: Vec<Number> = Vec::new();
    for part in &outline.parts {
        let Some(Json::Object(keywords)) = schema.pointer_mut(&part.pointer) else {
            continue;
        };
        if draft >= Draft::V2019 && keywords.get("format").is_some_and(Json::is_string) {
            keywords.remove("format");
        }
        // What is invalid stays, for the compiler to report.
        let divisor = keywords.get("multipleOf").and_then(Json::as_number);
        let Some(divisor) = divisor.filter(|it| it.as_f64() > Some(0.0)) else {
            continue;
        };
        let index = divisors.iter().position(|it| it == divisor);
        let index = index.unwrap_or(divisors.len());
        let is_valid = keywords.get("allOf").is_none_or(|it| it.get(0).is_some());
        let Some(format) = FORMATS.get(index).filter(|_| is_valid).map(|it| it.name) else {
            continue;
        };
        if index == divisors.len() {
            divisors.push(divisor.clone());
        }
        keywords.remove("multipleOf");
        if let Json::Array(all) = keywords.entry("allOf").or_insert_with(|| json!([])) {
            all.push(json!({"format": format}));
        }
    }
    divisors
}

/// Guards the branches that lead to recursion. `guards` receives those that the validator must be
/// given, by the pointer of their branch.
fn find_guards(
    source: &Json,
    draft: Draft,
    outline: &mut Outline,
    guards: &mut BTreeMap<String, Json>,
    budget: &mut Budget,
) -> Result<(), String> {
    let mut known = vec![None; outline.parts.len()];
    let mut branches = std::mem::take(&mut outline.branches);
    branches.retain(|it| reaches_cycle(&outline.parts, it.part, &mut known));
    for branch in branches {
        let mut search = Search {
            source,
            draft,
            outline,
            budget,
        };
        let mut guard = Json::Object(Map::new());
        search.collect(branch.condition, &mut guard, true, 0)?;
        if guard.get("properties").is_some() || guard.get(draft.tuple_keyword()).is_some() {
            outline.add_guard(branch, &guard, budget)?;
            // The validator skips a `then` by itself.
            if branch.condition == branch.part {
                guards.insert(outline.parts[branch.part].pointer.clone(), guard);
            }
        }
    }
    Ok(())
}

fn reaches_cycle(parts: &[Part], index: usize, known: &mut [Option<bool>]) -> bool {
    if let Some(result) = known[index] {
        return result;
    }
    // Whatever leads back here is on a cycle.
    known[index] = Some(true);
    let mut subschemas = parts[index].subschemas();
    let result = subschemas.any(|it| reaches_cycle(parts, it, known));
    known[index] = Some(result);
    result
}

struct Search<'a> {
    source: &'a Json,
    draft: Draft,
    outline: &'a Outline,
    budget: &'a mut Budget,
}

impl Search<'_> {
    /// Adds what a subschema requires to `guard`. Of two tests with the same keyword it keeps the
    /// first, so it starts with the most specific.
    fn collect(
        &mut self,
        index: usize,
        guard: &mut Json,
        with_parts: bool,
        hops: usize,
    ) -> Result<(), String> {
        let (outline, part) = (self.outline, &self.outline.parts[index]);
        self.budget.spend(1 + part.pointer.len() / 8)?;
        let schema = self.source.pointer(&part.pointer);
        let Some(schema) = schema.filter(|_| hops <= HOPS_MAX) else {
            return Ok(());
        };
        let reference = part.references.iter().find(|it| it.keyword == "$ref");
        let mut others: Vec<_> = reference.iter().map(|it| it.target).collect();
        // The older drafts ignore everything beside a `$ref`.
        if reference.is_none() || self.draft >= Draft::V2019 {
            for keyword in ["type", "enum", "const"] {
                let is_known = keyword != "const" || self.draft > Draft::V4;
                if let Some(test) = schema.get(keyword).filter(|_| is_known)
                    && guard.get(keyword).is_none()
                {
                    self.budget.spend(weight(test))?;
                    guard[keyword] = test.clone();
                }
            }
            if with_parts {
                self.collect_parts(part, schema, guard)?;
            }
            let all = outline.targets.get(&join(&part.pointer, "allOf"));
            let all = all.filter(|_| schema["allOf"].is_array());
            others.extend(all.into_iter().flat_map(|it| &outline.parts[*it].in_place));
        }
        let mut others = others.into_iter().rev();
        others.try_for_each(|it| self.collect(it, guard, with_parts, hops + 1))
    }

    /// Adds the tests of the fields, and of the first item.
    fn collect_parts(
        &mut self,
        part: &Part,
        schema: &Json,
        guard: &mut Json,
    ) -> Result<(), String> {
        let fields = schema["properties"].as_object().into_iter();
        for name in fields.flat_map(Map::keys) {
            let Some(&index) = part.properties.get(name) else {
                continue;
            };
            let tests = guard.get_mut("properties").and_then(|it| it.get_mut(name));
            let mut test = tests.map(Json::take).unwrap_or_default();
            self.collect(index, &mut test, false, 0)?;
            if !test.is_null() {
                guard["properties"][name] = test;
            }
        }
        let tuple = self.draft.tuple_keyword();
        let first = format!("{}/{tuple}/0", part.pointer);
        let first = self.outline.targets.get(&first);
        if let Some(&first) = first.filter(|_| schema[tuple].is_array() && guard[tuple].is_null()) {
            let mut test = Json::Null;
            self.collect(first, &mut test, false, 0)?;
            if !test.is_null() {
                guard[tuple] = json!([test]);
            }
        }
        Ok(())
    }
}
