//! The fuzz target of this crate, run from `fuzz/`. Not compiled into the product.

use proxy_config::{ConfigSet, parse_documents, validate_config};

use crate::convert::convert;
use crate::options::{Options, Product};

type Target = fn(&[u8]);

/// The fuzz targets, by name.
pub const TARGETS: &[(&str, Target)] = &[("import_config", import_config)];

/// Any input, read as any product's config, is refused or gives a valid config.
fn import_config(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    for product in [Product::Envoy, Product::Istio, Product::GatewayApi] {
        let inputs = [("input", &*text)];
        if let Ok(conversion) = convert(product, &inputs, &Options::default(), &|_| Ok(())) {
            let resources = parse_documents("output", &conversion.yaml).expect("the output parses");
            assert_eq!(resources.len(), conversion.resources);
            let set: ConfigSet = resources.into_iter().collect();
            validate_config(&set).expect("the output is a valid config");
        }
    }
}

#[cfg(test)]
#[path = "../../../fuzz/replay.rs"]
mod replay;

#[test]
fn fuzz_seeds_still_pass() {
    replay::replay(TARGETS);
}
