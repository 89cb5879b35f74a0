//! Fuzz targets for `fuzz/run`. The tests replay their seeds.

use std::fmt::Write;

use crate::parse_properties;

type Feed = fn(&[u8]);

/// The targets by name.
pub const TARGETS: &[(&str, Feed)] = &[("properties_file", properties_file)];

/// Line endings change nothing, and any text can be a name and a value once it is escaped.
fn properties_file(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes).replace('\r', "");
    let windows = text.replace('\n', "\r\n");
    assert_eq!(parse_properties(&text), parse_properties(&windows));
    let mut escaped = String::new();
    for unit in text.encode_utf16() {
        write!(escaped, "\\u{unit:04x}").expect("a write to memory");
    }
    let parsed = parse_properties(&format!("{escaped}={escaped}")).expect("the escapes are valid");
    assert!(matches!(&parsed[..], [only] if only.name == text && only.value == text));
}

#[test]
fn replays_the_fuzz_corpus() {
    testkit::replay_seeds(TARGETS);
}

#[cfg(test)]
proptest::proptest! {
    #[test]
    fn any_mix_of_the_syntax_keeps_the_properties(
        text in r"(a|é|😀|\u{feff}| |\t|=|:|#|!|---|\n|\r|\\|\\u|\\ud83d|\\ude00|00e9){0,16}",
    ) {
        properties_file(text.as_bytes());
    }
}
