//! Checks the files of a Settings: they parse, and satisfy their schemas.
//!
//! This runs once, before a commit. Nodes load stored Settings without it, so it does not delay
//! delivery, and a stricter parser in a later release cannot disable them.

use std::collections::{BTreeMap, BTreeSet};

use proxy_syntax::{Diagnostic, nearest};

use super::SettingsSpec;
use super::budget::Budget;
use super::checker::{PROBLEM_BYTES_MAX, WORK_REMEDY};
use super::format::Format;
use super::schema::Schema;
use super::stack;
use crate::kind::Spec;
use crate::kind::resource::Resource;
use crate::validation::{Report, Validator};

const SCHEMA_REMEDY: &str = "fix it, or simplify it";

impl Resource {
    /// An error for each file of a Settings that does not parse or violates its schema, and for
    /// a KeyPolicy's unusable schema. Call it only for resources that are about to be written.
    pub fn file_errors(&self) -> Vec<Diagnostic> {
        if let Spec::KeyPolicy(spec) = &self.spec
            && let Err(problem) = spec.checker()
        {
            return vec![self.diagnostic("schema", &format!("{problem}; {SCHEMA_REMEDY}"))];
        }
        let Spec::Settings(spec) = &self.spec else {
            return Vec::new();
        };
        let mut budget = Budget::for_size(self.canonical_json().len());
        let check = || Report::collect(|at| check_files(spec, &mut budget, at)).errors;
        let errors = stack::large(check);
        let failure = "the files could not be checked; try again, or list them in `unchecked`";
        errors.map_or_else(
            |_| vec![self.diagnostic("files", failure)],
            |it| self.diagnostics(it),
        )
    }
}

fn check_files(spec: &SettingsSpec, budget: &mut Budget, at: Validator<'_>) {
    let names = spec.file_names();
    for (index, name) in spec.unchecked.iter().enumerate() {
        require_file(name, &names, at.field("unchecked").item(index));
    }
    let unchecked: BTreeSet<_> = spec.unchecked.iter().map(String::as_str).collect();
    let files = spec
        .entries()
        .filter(|it| it.is_file && !unchecked.contains(it.name));
    let files: Vec<_> = files
        .filter_map(|it| Some((Format::of(it.name)?, it.value.text()?, it)))
        .collect();
    let (mut schemas, at_schemas) = (BTreeMap::new(), at.field("schemas"));
    for (name, written) in &spec.schemas {
        let at = at_schemas.field(name);
        if !require_file(name, &names, at) || budget.is_spent() {
            continue;
        }
        at.reject_if(
            files.iter().all(|(_, _, file)| file.name != name),
            "this file is never parsed; a schema needs a .json, .yaml, .yml or .toml file that is \
             not `unchecked`, a template or from a Secret",
        );
        match Schema::compile(&written.0, budget) {
            Ok(schema) => drop(schemas.insert(name.as_str(), schema)),
            Err(problem) => reject(
                at,
                &format!("cannot use this schema: {problem}"),
                SCHEMA_REMEDY,
            ),
        }
    }
    for (format, text, file) in files {
        if !budget.is_spent() {
            check_file(
                format,
                text,
                schemas.get(file.name),
                budget,
                at.field(&file.path()),
            );
        }
    }
}

fn check_file(
    format: Format,
    text: &str,
    schema: Option<&Schema>,
    budget: &mut Budget,
    at: Validator<'_>,
) {
    let documents = match format.parse(text, budget) {
        Ok(documents) => documents,
        Err(problem) => return reject(at, &problem, "fix the file, or list it in `unchecked`"),
    };
    let Some(schema) = schema else { return };
    for (index, document) in documents.iter().enumerate() {
        let violations = match schema.violations(document, budget) {
            Ok(violations) if violations.is_empty() => continue,
            Ok(violations) => violations,
            Err(problem) => return reject(at, &problem, WORK_REMEDY),
        };
        let subject = match documents.len() {
            1 => "the file".to_owned(),
            _ => format!("document {}", index + 1),
        };
        for violation in violations {
            let problem = format!("{subject} violates its schema {violation}");
            reject(at, &problem, "fix the file or the schema");
        }
        return;
    }
}

fn require_file(name: &str, names: &BTreeSet<&str>, at: Validator<'_>) -> bool {
    if !names.contains(name) {
        match nearest(name, names.iter().copied()) {
            Some(near) => at.reject(format_args!(
                "there is no such file; did you mean `{near}`?"
            )),
            None => at.reject("there is no such file; use a name from `files`"),
        }
    }
    names.contains(name)
}

fn reject(at: Validator<'_>, problem: &str, remedy: &str) {
    let end = problem.floor_char_boundary(PROBLEM_BYTES_MAX);
    let more = if end < problem.len() { "…" } else { "" };
    // A semicolon would start the remedy.
    at.reject(format_args!(
        "{}{more}; {remedy}",
        problem[..end].replace("; ", ", ")
    ));
}
