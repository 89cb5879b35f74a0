//! A whole conversion: parsing, the product's converter, validation and the findings.

use std::collections::HashSet;

use proxy_config::Resource;
use proxy_syntax::{Diagnostic, with_root_cause};

use crate::field::Field;
use crate::finding::{Finding, Impact};
use crate::options::{Options, Product};
use crate::output::{Finished, Output};
use crate::source::Source;
use crate::{envoy, gateway_api, istio};

/// The result of a conversion.
#[derive(Debug, Clone)]
pub struct Conversion {
    /// A complete and valid config.
    pub yaml: String,
    /// The number of resources in it.
    pub resources: usize,
    /// The number of documents in the input.
    pub documents: usize,
    /// What was not carried over as it is. Blocking findings come last; both groups are in the
    /// order of the input.
    pub findings: Vec<Finding>,
}

/// Converts `inputs`, pairs of name and text, as one config. `check` is an additional validation of
/// each resource, for what this crate cannot judge: whether a key matches its certificate.
///
/// # Errors
/// An input is not YAML or JSON, or has a value of the wrong type.
pub fn convert(
    product: Product,
    inputs: &[(&str, &str)],
    options: &Options,
    check: &dyn Fn(&Resource) -> Result<(), String>,
) -> Result<Conversion, Vec<Diagnostic>> {
    let run = |inputs: &[(&str, &str)]| convert_once(product, inputs, options, check);
    let mut outcome = run(inputs);
    match (
        lookalike(inputs, &problems(&outcome), |it| problems(&run(it))),
        &mut outcome,
    ) {
        (None, _) => {}
        (Some(cause), Err(errors)) => errors.insert(0, cause),
        (Some(cause), Ok(conversion)) => {
            conversion
                .findings
                .extend(cause.location.map(|location| Finding {
                    location,
                    path: String::new(),
                    impact: Impact::Routing,
                    consequence: format!("{}; {}", cause.message, cause.remedy),
                }));
        }
    }
    outcome
}

/// The errors, or else the blocking findings.
fn problems(outcome: &Result<Conversion, Vec<Diagnostic>>) -> Vec<Diagnostic> {
    let findings = match outcome {
        Ok(conversion) => conversion.findings.iter(),
        Err(errors) => return errors.clone(),
    };
    let diagnostic = |finding: &Finding| Diagnostic {
        resource: String::new(),
        path: finding.path.clone(),
        message: finding.consequence.clone(),
        remedy: String::new(),
        location: Some(finding.location.clone()),
        is_unresolved: false,
    };
    findings
        .filter(|it| it.impact.is_blocking())
        .map(diagnostic)
        .collect()
}

/// The character, such as a typographic quote, that is valid YAML but causes the `problems`.
fn lookalike(
    inputs: &[(&str, &str)],
    problems: &[Diagnostic],
    problems_of: impl Fn(&[(&str, &str)]) -> Vec<Diagnostic>,
) -> Option<Diagnostic> {
    let file = &*problems.first()?.location.as_ref()?.file;
    let index = inputs
        .iter()
        .position(|(name, text)| *name == file && !text.is_ascii())?;
    let explained = with_root_cause(file, inputs[index].1, |text| {
        let mut inputs = inputs.to_vec();
        inputs[index].1 = text;
        Err::<(), _>(problems_of(&inputs))
    });
    let cause = explained.err()?.into_iter().next()?;
    problems
        .iter()
        .all(|it| it.message != cause.message)
        .then_some(cause)
}

fn convert_once(
    product: Product,
    inputs: &[(&str, &str)],
    options: &Options,
    check: &dyn Fn(&Resource) -> Result<(), String>,
) -> Result<Conversion, Vec<Diagnostic>> {
    let mut source = Source::parse(inputs)?;
    if product == Product::Envoy {
        for (at, text) in envoy::embedded_files(&Field::documents(&source)) {
            source.add(&at.file, &text, at.line)?;
        }
    }
    let documents = Field::documents(&source);
    let mut output = Output::default();
    match product {
        Product::Envoy => envoy::convert(&documents, options, &mut output),
        Product::Istio => istio::convert(&documents, options, &mut output),
        Product::GatewayApi => gateway_api::convert(&documents, options, &mut output),
    }
    let documents = documents.len();
    let mut findings = source.finish()?;
    let Finished {
        yaml, resources, ..
    } = output.finish(check, &mut findings)?;

    // A field that several resources share is read once for each.
    let mut seen = HashSet::new();
    findings.retain(|finding| seen.insert(finding.clone()));
    findings.sort_by_cached_key(|finding| {
        let at = &finding.location;
        let input = inputs.iter().position(|(name, _)| **name == *at.file);
        (finding.impact.is_blocking(), input, at.line, at.column)
    });
    Ok(Conversion {
        yaml,
        resources,
        documents,
        findings,
    })
}
