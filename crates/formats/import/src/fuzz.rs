//! The fuzz target of this crate, run from `fuzz/`. Not compiled into the product.

use proxy_config::{ConfigSet, parse_documents, validate_config};

use crate::convert::{Conversion, convert};
use crate::nginx::{Environment, convert_nginx};
use crate::options::{Options, Product};

type Target = fn(&[u8]);

/// The fuzz targets, by name.
pub const TARGETS: &[(&str, Target)] = &[
    ("import_config", import_config),
    ("import_nginx", import_nginx),
];

/// Any input, read as any product's config, is refused or gives a valid config.
fn import_config(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    for product in [Product::Envoy, Product::Istio, Product::GatewayApi] {
        let inputs = [("input", &*text)];
        if let Ok(conversion) = convert(product, &inputs, &Options::default(), &|_| Ok(())) {
            assert_valid(&conversion);
        }
    }
}

/// The same holds for nginx's config. In the format of `nginx -T`, an input has includes too.
fn import_nginx(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    let (inputs, options) = ([("input", &*text)], Options::default());
    if let Ok(conversion) = convert_nginx(&inputs, Environment::default(), &options, &|_| Ok(())) {
        assert_valid(&conversion);
    }
}

fn assert_valid(conversion: &Conversion) {
    let resources = parse_documents("output", &conversion.yaml).expect("the output parses");
    assert_eq!(resources.len(), conversion.resources);
    let set: ConfigSet = resources.into_iter().collect();
    validate_config(&set).expect("the output is a valid config");
}

#[test]
fn fuzz_seeds_still_pass() {
    testkit::replay_seeds(TARGETS);
}
