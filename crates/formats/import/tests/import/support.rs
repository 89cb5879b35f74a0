//! Runs a conversion, and checks what holds for every one.

use import::{Conversion, Options, Product, convert};
use proxy_config::{ConfigSet, parse_documents, validate_config};

/// Converts one file, named `input.yaml`.
pub(crate) fn converted(product: Product, text: &str) -> Conversion {
    converted_with(product, &[("input.yaml", text)], &Options::default())
}

/// Converts files, and checks that the result is a valid config.
pub(crate) fn converted_with(
    product: Product,
    inputs: &[(&str, &str)],
    options: &Options,
) -> Conversion {
    let conversion = convert(product, inputs, options, &|_| Ok(())).unwrap();
    let resources = parse_documents("output", &conversion.yaml).unwrap();
    validate_config(&resources.into_iter().collect::<ConfigSet>()).unwrap();
    conversion
}

/// The lines of the report.
pub(crate) fn findings(conversion: &Conversion) -> Vec<String> {
    let findings = conversion.findings.iter();
    findings.map(ToString::to_string).collect()
}
