//! The fuzz targets of this crate, run from `fuzz/`.
//!
//! Each target asserts properties that must hold for any input. Not compiled into the product.

use crate::abi::{pairs, path_segments, trim_path};
use crate::module::expose::expose_state;
use crate::state::fields::Fields;

type Target = fn(&[u8]);

/// The targets by name.
pub const TARGETS: &[(&str, Target)] = &[
    ("plugin_arguments", plugin_arguments),
    ("plugin_module", plugin_module),
];

/// What a plugin passes to host functions: a header map, or the path of a property.
fn plugin_arguments(bytes: &[u8]) {
    let segments: Vec<_> = path_segments(bytes).collect();
    assert_eq!(segments.join(&0), trim_path(bytes));

    let Some(decoded) = pairs::decode(bytes) else {
        return;
    };
    let mut encoded = Vec::new();
    pairs::encode(decoded.iter().copied(), &mut encoded);
    assert_eq!(pairs::decode(&encoded).as_ref(), Some(&decoded));

    // Whatever is accepted is a valid header, so none is dropped on the way out.
    let mut fields = Fields::default();
    if fields.replace_all(&decoded).is_ok() {
        let regular = decoded.iter().filter(|(name, _)| !name.starts_with(b":"));
        assert_eq!(fields.to_list().len(), regular.count());
    }
}

/// The sections of a module, which are rewritten before the engine validates them.
fn plugin_module(bytes: &[u8]) {
    if let Ok(exposed) = expose_state(&[b"\0asm\x01\0\0\0", bytes].concat()) {
        assert!(expose_state(&exposed).is_ok());
    }
}

#[test]
fn saved_fuzz_inputs_pass() {
    testkit::replay_seeds(TARGETS);
}
