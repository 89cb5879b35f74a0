//! `skein config validate` and `skein config schema`: what can be known without a mesh.
//!
//! Owns the two commands. Never connects.

use std::io::{self, Write};
use std::time::SystemTime;

use node::validate_secret;
use proxy_config::{ConfigSet, validate_config};
use serde::Serialize;

use crate::cmd::config::apply::write_warnings;
use crate::cmd::config::documents::Inputs;
use crate::error::{CommandError, DiagnosticLine};
use crate::output::age;
use crate::output::{Format, Output, Report};

/// The options of `skein config validate`.
#[derive(Debug, clap::Args)]
pub(crate) struct Validate {
    #[command(flatten)]
    inputs: Inputs,
    /// Namespace of resources that do not say theirs
    #[arg(long, value_name = "NAME")]
    namespace: Option<String>,
    /// How to write the result and errors
    #[arg(
        short,
        long,
        value_name = "text|json",
        hide_possible_values = true,
        default_value = "text"
    )]
    pub(crate) output: Format,
}

/// What `config validate` answers.
#[derive(Debug, Serialize)]
struct ValidateReport {
    valid: bool,
    resources: usize,
    warnings: Vec<DiagnosticLine>,
}

impl Validate {
    /// Checks the documents as if they were the whole config.
    pub(crate) fn run(&self, output: &mut Output<'_>) -> Result<(), CommandError> {
        let loaded = self.inputs.load(self.namespace.as_deref())?;
        let set: ConfigSet = loaded.resources.iter().cloned().collect();
        validate_config(&set).map_err(|mut diagnostics| {
            // Linking knows where a resource is written, and not its fields.
            diagnostics
                .iter_mut()
                .for_each(|diagnostic| diagnostic.location = None);
            loaded.locate(CommandError::invalid(&diagnostics))
        })?;
        let invalid = loaded.resources.iter();
        let invalid = invalid.filter_map(|resource| validate_secret(resource).err());
        let invalid: Vec<_> = invalid
            .map(|it| DiagnosticLine::from_text(it.to_string()))
            .collect();
        if !invalid.is_empty() {
            return Err(loaded.locate(CommandError::invalid_lines(invalid)));
        }
        output.show(&ValidateReport {
            valid: true,
            resources: set.len(),
            warnings: loaded.warnings(age::unix_seconds(SystemTime::now())),
        })
    }
}

impl Report for ValidateReport {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        let resources = if self.resources == 1 {
            "resource"
        } else {
            "resources"
        };
        write_warnings(&self.warnings, out)?;
        writeln!(out, "valid: {} {resources}", self.resources)
    }
}

/// Writes the JSON Schema of all kinds.
pub(crate) fn write_schema(output: &mut Output<'_>) -> Result<(), CommandError> {
    let schema = serde_json::to_string_pretty(&proxy_config::json_schema())
        .map_err(|error| CommandError::failed(format!("the schema has no JSON form: {error}")))?;
    output.raw(format!("{schema}\n").as_bytes())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::output::rendered;

    #[test]
    fn what_is_valid_is_counted() {
        let report = ValidateReport {
            valid: true,
            resources: 2,
            warnings: Vec::new(),
        };
        assert_eq!(
            rendered(&report),
            (
                "valid: 2 resources\n".into(),
                json!({"valid": true, "resources": 2, "warnings": []})
            )
        );
    }

    #[test]
    fn the_schema_knows_every_kind() {
        let mut out = Vec::new();
        let mut output = Output::new(Format::Text, &mut out, io::sink());
        write_schema(&mut output).unwrap();
        drop(output);
        let schema: serde_json::Value = serde_json::from_slice(&out).unwrap();
        let text = schema.to_string();
        for kind in proxy_config::Kind::ALL {
            assert!(text.contains(kind.as_str()), "{kind}");
        }
    }
}
