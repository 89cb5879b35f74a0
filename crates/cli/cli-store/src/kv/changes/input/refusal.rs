//! The error for fields that would not be read as they were written, with the ways to store them.

use std::sync::Arc;

use cli_base::error::{CommandError, DiagnosticLine, ErrorKind};
use cli_base::output::escape;
use key_document::{Conversion, Problem, Refusal};
use model::shell;
use proxy_syntax::Diagnostic;

use super::Target;
use super::document::Field;

/// What a resource's name has left for the prefix.
const NAME_BYTES_MAX: usize = 58;

pub(super) struct MapError {
    diagnostics: Vec<Diagnostic>,
    problems: Vec<Problem>,
}

impl MapError {
    /// `text` has the form `problem; remedy`.
    pub(super) fn new(field: &Field, text: &str) -> Self {
        Self {
            diagnostics: vec![diagnostic(field, text)],
            problems: Vec::new(),
        }
    }

    pub(super) fn explain(self, target: &Target) -> CommandError {
        let has = |problem| self.problems.contains(&problem);
        let has_old_boolean = has(Problem::AmbiguousBoolean);
        let mut remedies = Vec::new();
        if target.conversion != Conversion::Json
            && (has_old_boolean || self.problems.iter().any(|it| it.needs_json()))
        {
            remedies = json_remedy(target);
        }
        if target.conversion == Conversion::Text
            && (has_old_boolean || has(Problem::Boolean) || has(Problem::Null))
        {
            remedies.push(
                "or pass `--values text`, if the programs expect text such as `false` and `null`"
                    .to_owned(),
            );
        }
        let fields = self.diagnostics.iter().map(DiagnosticLine::from);
        let remedies = remedies.into_iter().map(DiagnosticLine::from_text);
        CommandError {
            diagnostics: fields.chain(remedies).collect(),
            ..CommandError::new(
                ErrorKind::Refused,
                "these fields cannot be stored as they were written, so nothing was changed",
            )
        }
    }
}

impl From<Refusal<&Field>> for MapError {
    fn from(refusal: Refusal<&Field>) -> Self {
        let diagnostics = refusal.fields.iter().map(|field| {
            let text = format!("`{}` {}", escape::line(&field.name), field.problem);
            diagnostic(field.node, &text)
        });
        Self {
            diagnostics: diagnostics.collect(),
            problems: refusal.fields.iter().map(|it| it.problem).collect(),
        }
    }
}

fn diagnostic(field: &Field, text: &str) -> Diagnostic {
    Diagnostic::new("", "", text).at(field.position.in_file(Arc::clone(&field.file)))
}

fn json_remedy(target: &Target) -> Vec<String> {
    let prefix = String::from_utf8_lossy(&target.prefix);
    let words = prefix.split(|it: char| !it.is_ascii_alphanumeric());
    let mut name = Vec::from_iter(words.filter(|it| !it.is_empty())).join("-");
    name.truncate(NAME_BYTES_MAX);
    // The suffix keeps it from replacing a policy that is named after the prefix, with its history.
    let name = format!("{name}-json");
    let policy = format!(
        "{{ kind: KeyPolicy, name: {}, prefix: {}, values: json }}",
        name.trim_start_matches('-'),
        serde_json::Value::from(&*prefix),
    );
    let (policy, flags) = (shell::word(policy.as_bytes()), &target.mesh_flags);
    vec![
        "to keep types, an administrator applies this policy, or adds `values: json` to the \
         prefix's own:"
            .to_owned(),
        format!("  echo {policy} | skein apply -f -{flags}"),
        "if the prefix already has text values, convert them just before that: run `kv apply` \
         with `--values json`"
            .to_owned(),
    ]
}
