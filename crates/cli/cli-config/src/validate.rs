//! `skein config validate` and `skein config schema`, which work without a mesh.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::path::PathBuf;

use cli_base::error::{CommandError, DiagnosticLine, ErrorKind};
use cli_base::output::{Format, Output, Report};
use mesh_report::impact::AccessRow;
use proxy_config::migration::{CURRENT, edition_error, migrate_for_commit};
use proxy_config::{ConfigSet, Environment, Kind, ResourceId, Validated, validate_config};
use proxy_inspect::access::opened;
use proxy_secrets::{certificate_names, validate_secret};
use proxy_syntax::{Diagnostic, nearest};
use serde::Serialize;

use crate::documents::Inputs;
use crate::report::{acceptance, impact, write_warnings};

/// Validate documents offline, as a complete config
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein config validate -f config/               # lists every error and exits with 3 if invalid
  skein config validate -f config/ --base main/  # also exits with 1 if a protection is lost")]
pub struct Validate {
    #[command(flatten)]
    inputs: Inputs,
    /// The complete config before the change: show the access that the change opens, and exit with 1
    /// unless it is a grant or accepted; repeatable
    #[arg(long, value_name = "FILE|DIR|-")]
    base: Vec<PathBuf>,
    /// Accept one row of opened access, by its id; repeatable
    #[arg(long, value_name = "ID", requires = "base")]
    accept: Vec<String>,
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
    #[serde(flatten)]
    comparison: Option<Comparison>,
}

/// The access that the documents open, compared with `--base`.
#[derive(Debug, Serialize)]
struct Comparison {
    access: Vec<AccessRow>,
    unaccepted: Vec<String>,
}

impl Validate {
    /// Validates the documents as a complete config.
    pub fn run(&self, output: &mut Output<'_>) -> Result<(), CommandError> {
        let loaded = self.inputs.load_for_validation(self.namespace.as_deref())?;
        let set: ConfigSet = loaded.resources.iter().cloned().collect();
        let validated = validate_offline(&set, "-f")
            .map_err(|lines| loaded.locate(CommandError::invalid_lines(lines)))?;
        let mut refused = validated.foreign_edge_routes_since(&Validated::default());
        refused.extend(validated.exposures_since(&Validated::default()));
        refused.extend(edition_error(&set));
        let invalid = loaded.resources.iter();
        let invalid = invalid.filter_map(|resource| validate_secret(resource).err());
        let invalid: Vec<_> = invalid
            .map(|it| DiagnosticLine::from_text(it.to_string()))
            .chain(unlocated(refused))
            .collect();
        if !invalid.is_empty() {
            return Err(loaded.locate(CommandError::invalid_lines(invalid)));
        }
        let mut warnings = unlocated(validated.warnings_in(Environment {
            nodes: None,
            dns_names: Some(certificate_names),
        }));
        loaded.complete_warnings(&mut warnings);
        let comparison = match self.base.is_empty() {
            true => None,
            false => Some(self.compare(&validated, &mut warnings)?),
        };
        let verdict = comparison.as_ref().map_or(Ok(()), Comparison::verdict);
        let shown = output.show(&ValidateReport {
            valid: true,
            resources: set.len(),
            warnings,
            comparison,
        });
        // A closed output must not hide an opening from the exit code.
        verdict.and(shown)
    }

    fn compare(
        &self,
        after: &Validated,
        warnings: &mut Vec<DiagnosticLine>,
    ) -> Result<Comparison, CommandError> {
        let before = self.load_base(warnings).map_err(|mut error| {
            error.message.insert_str(0, "--base: ");
            error
        })?;
        let before = migrate_for_commit(before.resources(), CURRENT);
        let found = opened(&before, &after.resources().keeping_defaults_of(&before));
        let access = Vec::from_iter(found.into_iter().map(AccessRow::from));
        let unmatched = self
            .accept
            .iter()
            .filter(|id| access.iter().all(|row| row.id != **id));
        warnings.extend(unmatched.map(|id| acceptance::unmatched(id)));
        let unaccepted = access
            .iter()
            .filter(|row| !row.grant && !self.accept.contains(&row.id));
        let unaccepted = unaccepted.map(|row| row.id.clone()).collect();
        Ok(Comparison { access, unaccepted })
    }

    fn load_base(&self, warnings: &mut Vec<DiagnosticLine>) -> Result<Validated, CommandError> {
        let inputs = Inputs::new(self.base.clone());
        let loaded = inputs.load_for_validation(self.namespace.as_deref())?;
        // A skipped file may hold a protection.
        warnings.extend_from_slice(&loaded.omissions);
        let set: ConfigSet = loaded.resources.iter().cloned().collect();
        validate_offline(&set, "--base")
            .map_err(|lines| loaded.locate(CommandError::invalid_lines(lines)))
    }
}

impl Comparison {
    fn verdict(&self) -> Result<(), CommandError> {
        if self.unaccepted.is_empty() {
            return Ok(());
        }
        let flags = acceptance::flags(&self.unaccepted);
        let harm = if self.unaccepted.iter().all(|it| acceptance::is_removal(it)) {
            acceptance::REMOVE_FIELDS
        } else {
            "open access"
        };
        let message = format!("the change would {harm}; if that is intended, add {flags}");
        Err(CommandError::new(ErrorKind::Impact, message))
    }
}

/// Validates the files that `flag` names. A Secret that they lack is probably kept out of them on
/// purpose, so the usual remedy, to add it, would put its values into a repository.
fn validate_offline(set: &ConfigSet, flag: &str) -> Result<Validated, Vec<DiagnosticLine>> {
    validate_config(set).map_err(|mut errors| {
        let mut fields = BTreeSet::new();
        for resource in set.resources() {
            for reference in resource.spec.references(resource.namespace()) {
                if is_external_secret(set, &reference.target) {
                    fields.insert((resource.id().to_string(), reference.path));
                }
            }
        }
        for error in errors.iter_mut().filter(|it| it.is_unresolved) {
            if fields.contains(&(error.resource.clone(), error.path.clone())) {
                error.remedy = format!(
                    "validation is offline and does not see the mesh's Secrets, so define it with \
                     dummy values in a file that you never apply, and add `{flag} FILE`"
                );
            }
        }
        unlocated(errors)
    })
}

/// Whether `id` is a Secret that `set` lacks, and not a misspelling of one that it has.
fn is_external_secret(set: &ConfigSet, id: &ResourceId) -> bool {
    if id.kind != Kind::Secret || set.resource(id).is_some() {
        return false;
    }
    let secrets = set.of_kind(Kind::Secret);
    let secrets = secrets.filter(|it| *it.namespace() == id.name.namespace);
    let names = secrets.map(|it| it.metadata.name.as_str());
    nearest(&id.name.name, names).is_none()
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
        for line in self
            .comparison
            .iter()
            .flat_map(|it| impact::access_lines(&it.access))
        {
            writeln!(out, "{line}")?;
        }
        writeln!(out, "valid: {} {resources}", self.resources)
    }
}

/// Writes the JSON Schema of all kinds.
pub fn write_schema(output: &mut Output<'_>) -> Result<(), CommandError> {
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
            comparison: None,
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
    fn a_missing_secret_is_explained_by_the_lack_of_a_mesh() {
        let remedy = |others: &str| {
            let settings = "{kind: Settings, name: api, env: {A: {secret: database, key: a}}}";
            let text = format!("{settings}\n---\n{others}");
            let resources = proxy_config::parse_documents("in.yaml", &text).unwrap();
            let set: ConfigSet = resources.into_iter().collect();
            let lines = validate_offline(&set, "-f").err()?;
            lines[0].remedy.clone()
        };
        let service = "{kind: Service, name: api}";
        let missing = remedy(service).unwrap();
        assert!(missing.starts_with("validation is offline"), "{missing}");
        assert!(missing.ends_with("`-f FILE`"), "{missing}");

        let secret = |name: &str| format!("{{kind: Secret, name: {name}, values: {{a: dummy}}}}");
        let with_secret = |name: &str| remedy(&format!("{service}\n---\n{}", secret(name)));
        assert_eq!(with_secret("database"), None);
        assert_eq!(
            with_secret("databases").unwrap(),
            "did you mean `databases`?"
        );
        let other_kind = remedy(&secret("database")).unwrap();
        assert!(other_kind.starts_with("add a Service"), "{other_kind}");
    }

    #[test]
    fn the_schema_covers_every_kind() {
        let mut out = Vec::new();
        let mut output = Output::new(Format::Text, &mut out, io::sink());
        write_schema(&mut output).unwrap();
        drop(output);
        let schema: serde_json::Value = serde_json::from_slice(&out).unwrap();
        let text = schema.to_string();
        for kind in Kind::ALL {
            assert!(text.contains(kind.as_str()), "{kind}");
        }
    }
}
