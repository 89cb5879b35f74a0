//! `skein import envoy|istio|gateway-api`: prints the converted config, and reports the differences.

use std::io::{self, Write};
use std::path::PathBuf;
use std::process::ExitCode;

use cli_base::client::runner::run_local;
use cli_base::error::{CommandError, ErrorKind};
use cli_base::output::{Format, Output, Report};
use cli_config::documents::Inputs;
use import::{Conversion, Finding, Options, Product};
use proxy_config::{Address, Name, Resource};
use proxy_syntax::Diagnostic;
use serde::Serialize;

/// The arguments that the commands share.
#[derive(Debug, clap::Args)]
pub struct ImportConfig {
    /// YAML or JSON files, directories, or `-` for standard input; together they are one config
    #[arg(value_name = "FILE", required = true)]
    pub(super) files: Vec<PathBuf>,
    /// An endpoint for a cluster or backend whose endpoints are not in the files; repeatable
    #[arg(long, value_name = "CLUSTER=HOST:PORT", value_parser = parse_cluster_endpoint)]
    cluster_endpoint: Vec<(String, String)>,
    /// Exit with 0 even if what was not converted changes routing or security
    #[arg(long)]
    allow_partial: bool,
    /// Output format for results and errors
    #[arg(
        short,
        long,
        value_name = "text|json|yaml",
        hide_possible_values = true,
        default_value = "text"
    )]
    pub(super) output: Format,
}

/// The arguments of the commands that read Kubernetes manifests.
#[derive(Debug, clap::Args)]
pub struct ImportManifests {
    #[command(flatten)]
    config: ImportConfig,
    /// The namespace of the objects that have none, as with `kubectl apply --namespace`
    #[arg(short, long, value_name = "NAME")]
    namespace: Option<Name>,
}

/// The result. As text, it is only the config, so that it can be piped.
#[derive(Debug, Serialize)]
struct ImportReport<'a> {
    config: &'a str,
    resources: usize,
    complete: bool,
    findings: Vec<FindingLine<'a>>,
}

#[derive(Debug, Serialize)]
struct FindingLine<'a> {
    file: &'a str,
    line: usize,
    path: &'a str,
    impact: &'static str,
    consequence: &'a str,
}

impl ImportManifests {
    pub(super) fn run(self, product: Product) -> ExitCode {
        self.config.run(product, self.namespace.as_ref())
    }
}

impl ImportConfig {
    pub(super) fn run(self, product: Product, namespace: Option<&Name>) -> ExitCode {
        run_local(self.output, |output| {
            self.report(&self.convert(product, namespace)?, output)
        })
    }

    pub(super) fn report(
        &self,
        conversion: &Conversion,
        output: &mut Output<'_>,
    ) -> Result<(), CommandError> {
        let findings = &conversion.findings;
        let blocking = findings.iter().filter(|it| it.impact.is_blocking()).count();
        output.show(&ImportReport {
            config: &conversion.yaml,
            resources: conversion.resources,
            complete: blocking == 0,
            findings: findings.iter().map(FindingLine::from).collect(),
        })?;
        for line in import::report_lines(findings) {
            output.note(&line);
        }
        output.note(&format!(
            "resources: {}; differences: {}, of which {blocking} in routing or security",
            conversion.resources,
            findings.len(),
        ));
        if blocking == 0 || self.allow_partial {
            return Ok(());
        }
        Err(CommandError::new(
            ErrorKind::Refused,
            "the import changes routing or security; change the input, or review the output and \
             accept it with --allow-partial",
        ))
    }

    fn convert(
        &self,
        product: Product,
        namespace: Option<&Name>,
    ) -> Result<Conversion, CommandError> {
        let texts = Inputs::new(self.files.clone()).read_texts()?;
        let inputs: Vec<_> = texts
            .iter()
            .map(|(name, text)| (&**name, &**text))
            .collect();
        let conversion = import::convert(product, &inputs, &self.options(namespace), &check_secret);
        let conversion = conversion.map_err(|errors| invalid_input(&errors))?;
        if conversion.documents == 0 {
            return Err(CommandError::failed(
                "the input has no documents; check the command that generates them",
            ));
        }
        Ok(conversion)
    }

    pub(super) fn options(&self, namespace: Option<&Name>) -> Options {
        Options {
            cluster_endpoints: self.cluster_endpoint.clone(),
            namespace: namespace.map(ToString::to_string),
        }
    }
}

pub(super) fn check_secret(resource: &Resource) -> Result<(), String> {
    proxy_secrets::validate_secret(resource).map_err(|error| error.to_string())
}

pub(super) fn invalid_input(errors: &[Diagnostic]) -> CommandError {
    CommandError {
        message: "the input is not valid; nothing was converted".into(),
        ..CommandError::invalid(errors)
    }
}

fn parse_cluster_endpoint(text: &str) -> Result<(String, String), String> {
    let parts = text.rsplit_once('=').filter(|(name, _)| !name.is_empty());
    let (cluster, endpoint) = parts.ok_or("write CLUSTER=HOST:PORT, such as api=10.0.0.5:8080")?;
    endpoint.parse::<Address>().map_err(|it| it.to_string())?;
    Ok((cluster.to_owned(), endpoint.to_owned()))
}

impl<'a> From<&'a Finding> for FindingLine<'a> {
    fn from(finding: &'a Finding) -> Self {
        Self {
            file: &finding.location.file,
            line: finding.location.line,
            path: &finding.path,
            impact: finding.impact.as_str(),
            consequence: &finding.consequence,
        }
    }
}

impl Report for ImportReport<'_> {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(self.config.as_bytes())
    }

    fn yaml(&self, out: &mut dyn Write) -> io::Result<()> {
        self.text(out)
    }
}
