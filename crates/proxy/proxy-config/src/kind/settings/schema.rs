//! Checks values against a JSON Schema, without access to files or the network.

mod cost;
mod draft;
mod guard;
mod multiple_of;
mod rewrite;

use boon::{
    CompileError, Compiler, ErrorKind, SchemaIndex, Schemas, SchemeUrlLoader, ValidationError,
};
use serde_json::{Number, Value as Json};

use super::budget::Budget;
use super::format::Format;
use super::stack;
use cost::Outline;
use draft::Draft;

/// The base of a schema without `$id`.
const URL: &str = "skein:/schema";
/// The number of violations that are reported for one file.
const VIOLATIONS_MAX: usize = 5;

pub(super) struct Schema {
    compiled: Schemas,
    root: SchemaIndex,
    outline: Outline,
    divisors: Vec<Number>,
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
        let mut outline = Outline::new(&source, budget)?;
        let (schema, divisors) = match Draft::of(&source) {
            Some(draft) => rewrite::rewrite(&source, draft, &mut outline, budget),
            None => (source.clone(), Vec::new()),
        };
        let mut compiled = Schemas::new();
        let root = compile(schema, !divisors.is_empty(), &mut compiled).map_err(|problem| {
            // Only the original has the places that its author knows.
            let original = compile(source, false, &mut Schemas::new());
            original.err().unwrap_or(problem)
        })?;
        Ok(Self {
            compiled,
            root,
            outline,
            divisors,
        })
    }

    /// The first violations in a value that has been charged for.
    fn validate(&self, value: &Json) -> Vec<String> {
        multiple_of::set_divisors(&self.divisors);
        let error = self.compiled.validate(value, self.root).err();
        error.as_ref().map(root_causes).unwrap_or_default()
    }

    /// The first violations in `value`, each as `at PLACE: PROBLEM`. Fails if finding them would
    /// exceed the budget.
    pub(super) fn violations(
        &self,
        value: &Json,
        budget: &mut Budget,
    ) -> Result<Vec<String>, String> {
        self.outline.charge(value, budget)?;
        Ok(self.validate(value))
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
                let cause = self.validate(document).into_iter().next()?;
                Some(match documents.len() {
                    1 => cause,
                    _ => format!("in document {}, {cause}", index + 1),
                })
            })
        })
    }
}

fn compile(schema: Json, has_divisors: bool, into: &mut Schemas) -> Result<SchemaIndex, String> {
    let mut compiler = Compiler::new();
    // The default loader reads files. This one knows no scheme.
    compiler.use_loader(Box::new(SchemeUrlLoader::new()));
    compiler.set_default_draft(boon::Draft::V2020_12);
    if has_divisors {
        compiler.enable_format_assertions();
        for format in multiple_of::FORMATS {
            compiler.register_format(format);
        }
    }
    compiler.add_resource(URL, schema).map_err(describe)?;
    compiler.compile(URL, into).map_err(describe)
}

/// The first innermost errors; at least one.
fn root_causes(error: &ValidationError<'_, '_>) -> Vec<String> {
    let (mut found, mut pending) = (Vec::new(), vec![error]);
    while let Some(error) = pending.pop().filter(|_| found.len() < VIOLATIONS_MAX) {
        let causes = error.causes.iter().rev();
        let count = pending.len();
        pending.extend(causes.filter(|it| error.causes.len() == 1 || !guard::is_artifact(it)));
        if pending.len() == count {
            let problem = match &error.kind {
                ErrorKind::Format { want, err, .. } if want.starts_with(multiple_of::PREFIX) => {
                    err.to_string()
                }
                kind @ ErrorKind::MultipleOf { .. } => format!(
                    "{kind} in floating point (only {} different divisors are exact, so use fewer)",
                    multiple_of::FORMATS.len()
                ),
                kind => kind.to_string(),
            };
            found.push(match error.instance_location.tokens.is_empty() {
                true => format!("at the top level: {problem}"),
                false => format!("at `{}`: {problem}", error.instance_location),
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
