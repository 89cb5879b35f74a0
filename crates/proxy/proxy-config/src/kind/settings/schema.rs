//! Checks values against a JSON Schema, without access to files or the network.

mod cost;

use boon::{CompileError, Compiler, Draft, SchemaIndex, Schemas, SchemeUrlLoader, ValidationError};
use serde_json::Value as Json;

use super::budget::Budget;
use super::format::Format;
use super::stack;
use cost::Outline;

/// The base of a schema without `$id`.
const URL: &str = "skein:/schema";
/// The number of violations that are reported for one file.
const VIOLATIONS_MAX: usize = 5;

pub(super) struct Schema {
    compiled: Schemas,
    root: SchemaIndex,
    outline: Outline,
}

impl Schema {
    /// Compiles a schema, or a string that holds one.
    pub(super) fn compile(written: &Json, budget: &mut Budget) -> Result<Self, String> {
        let documents = match written {
            Json::String(text) => Format::Json
                .parse(text, budget)
                .or_else(|_| Format::Yaml.parse(text, budget))?,
            inline => vec![inline.clone()],
        };
        let Ok([source @ (Json::Object(_) | Json::Bool(_))]) = <[Json; 1]>::try_from(documents)
        else {
            return Err("it must be one map of keywords, not a path or a URL".to_owned());
        };
        let outline = Outline::new(&source, budget)?;
        let (mut compiler, mut compiled) = (Compiler::new(), Schemas::new());
        // The default loader reads files. This one knows no scheme.
        compiler.use_loader(Box::new(SchemeUrlLoader::new()));
        compiler.set_default_draft(Draft::V2020_12);
        compiler.add_resource(URL, source).map_err(describe)?;
        let root = compiler.compile(URL, &mut compiled).map_err(describe)?;
        Ok(Self {
            compiled,
            root,
            outline,
        })
    }

    /// The first violations in `value`, each as `at PLACE: PROBLEM`. Fails if finding them would
    /// exceed the budget.
    pub(super) fn violations(
        &self,
        value: &Json,
        budget: &mut Budget,
    ) -> Result<Vec<String>, String> {
        self.outline.charge(value, budget)?;
        let error = self.compiled.validate(value, self.root).err();
        Ok(error.as_ref().map(root_causes).unwrap_or_default())
    }

    /// The first violation in any of `documents`. The caller needs no large stack.
    pub(super) fn first_violation(
        &self,
        documents: &[Json],
        budget: &mut Budget,
    ) -> Result<Option<String>, String> {
        let mut depth = 0;
        for document in documents {
            depth = self.outline.charge(document, budget)?.max(depth);
        }
        stack::for_depth(depth, || {
            documents.iter().enumerate().find_map(|(index, document)| {
                let error = self.compiled.validate(document, self.root).err()?;
                let cause = root_causes(&error).into_iter().next().unwrap_or_default();
                Some(match documents.len() {
                    1 => cause,
                    _ => format!("in document {}, {cause}", index + 1),
                })
            })
        })
    }
}

fn root_causes(error: &ValidationError<'_, '_>) -> Vec<String> {
    let (mut found, mut pending) = (Vec::new(), vec![error]);
    while let Some(error) = pending.pop().filter(|_| found.len() < VIOLATIONS_MAX) {
        pending.extend(error.causes.iter().rev());
        if error.causes.is_empty() {
            found.push(match error.instance_location.tokens.is_empty() {
                true => format!("at the top level: {}", error.kind),
                false => format!("at `{}`: {}", error.instance_location, error.kind),
            });
        }
    }
    found.dedup();
    found
}

fn describe(error: CompileError) -> String {
    match error {
        CompileError::ValidationError { src, .. } => root_causes(&src).join(", "),
        CompileError::LoadUrlError { url, .. } => cost::outside(&url),
        other => format!("{other:#}").replace(URL, "the schema"),
    }
}
