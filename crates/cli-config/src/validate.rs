//! `skein config validate` and `skein config schema`, which work without a mesh.

use std::io::{self, Write};

use cli_base::error::{CommandError, DiagnosticLine};
use cli_base::output::{Format, Output, Report};
use proxy_config::{ConfigSet, Diagnostic, Environment, Validated, validate_config};
use proxy_secrets::{certificate_names, validate_secret};
use serde::Serialize;

use crate::documents::Inputs;
use crate::report::write_warnings;

/// Validate documents offline, as a complete config
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  skein config validate -f config/     # lists every error and exits with 3 if invalid")]
pub struct Validate {
    #[command(flatten)]
    inputs: Inputs,
    /// Namespace for resources that do not specify one
    #[arg(long, value_name = "NAME")]
    namespace: Option<String>,
    /// Output format for results and errors
    #[arg(
        short,
        long,
        value_name = "text|json|yaml",
        hide_possible_values = true,
        default_value = "text"
    )]
    pub output: Format,
}

/// Print the JSON Schema of all resource kinds, for editors
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  skein config schema > skein.schema.json

Then start a document with: # yaml-language-server: $schema=skein.schema.json")]
pub struct Schema {
    /// Ignored: the output is always JSON
    #[arg(short, long, hide = true)]
    output: Option<Format>,
}

/// The result of `config validate`.
#[derive(Debug, Serialize)]
struct ValidateReport {
    valid: bool,
    resources: usize,
    warnings: Vec<DiagnosticLine>,
}

impl Validate {
    /// Validates the documents as a complete config.
    pub fn run(&self, output: &mut Output<'_>) -> Result<(), CommandError> {
        let loaded = self.inputs.load_for_validation(self.namespace.as_deref())?;
        let set: ConfigSet = loaded.resources.iter().cloned().collect();
        let validated = validate_config(&set)
            .map_err(|errors| loaded.locate(CommandError::invalid_lines(unlocated(errors))))?;
        // The mesh's first edition is unknown, so this assumes the one that rejects the least.
        let edition = set.edition().unwrap_or_default();
        let foreign = validated.foreign_edge_routes_since(&Validated::default(), edition);
        let invalid = loaded.resources.iter();
        let invalid = invalid.filter_map(|resource| validate_secret(resource).err());
        let invalid: Vec<_> = invalid
            .map(|it| DiagnosticLine::from_text(it.to_string()))
            .chain(unlocated(foreign))
            .collect();
        if !invalid.is_empty() {
            return Err(loaded.locate(CommandError::invalid_lines(invalid)));
        }
        let mut warnings = unlocated(validated.warnings_in(Environment {
            nodes: None,
            dns_names: Some(certificate_names),
        }));
        loaded.complete_warnings(&mut warnings);
        output.show(&ValidateReport {
            valid: true,
            resources: set.len(),
            warnings,
        })
    }
}

/// Drops the position of the resource, so that the more precise one of the field can be added.
fn unlocated(diagnostics: Vec<Diagnostic>) -> Vec<DiagnosticLine> {
    let line = |it| {
        DiagnosticLine::from(&Diagnostic {
            location: None,
            ..it
        })
    };
    diagnostics.into_iter().map(line).collect()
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
    output.raw(proxy_config::JSON_SCHEMA.as_bytes())
}

#[cfg(test)]
mod tests {
    use cli_base::output::rendered;
    use serde_json::json;

    use super::*;

    #[test]
    fn reports_the_number_of_valid_resources() {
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
    fn the_schema_covers_every_kind() {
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
