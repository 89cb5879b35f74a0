//! A whole conversion: parsing, the product's converter, validation and the findings.

use std::collections::HashSet;

use proxy_config::{Diagnostic, Resource};

use crate::field::Field;
use crate::finding::Finding;
use crate::options::{Options, Product};
use crate::output::Output;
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
    let source = Source::parse(inputs)?;
    let documents = Field::documents(&source);
    let mut output = Output::default();
    match product {
        Product::Envoy => envoy::convert(&documents, options, &mut output),
        Product::Istio => istio::convert(&documents, options, &mut output),
        Product::GatewayApi => gateway_api::convert(&documents, options, &mut output),
    }
    let documents = documents.len();
    let mut findings = source.finish()?;
    let (yaml, resources) = output.finish(check, &mut findings)?;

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
