//! Maps and directories as people write them.

use std::os::unix::fs::symlink;

use proptest::collection::btree_map;
use proptest::prelude::*;

use super::*;

fn parse(text: &str) -> Result<Values, CommandError> {
    let mut input = Input::default();
    input.add_document(Path::new("keys.yaml"), text.as_bytes(), b"p/")?;
    Ok(input.values)
}

fn listed(values: &Values) -> String {
    let pairs = values.iter();
    let pairs = pairs.map(|(key, value)| format!("{}={}", escape::line(key), escape::line(value)));
    pairs.collect::<Vec<_>>().join(" ")
}

#[test]
fn values_arrive_as_they_were_typed() {
    for value in ["1.10", "007", "no", "1e3", "null", "0x1F", "2026-03-01"] {
        for text in [format!("a: {value}"), format!("{{\"a\":{value}}}")] {
            assert_eq!(listed(&parse(&text).unwrap()), format!("p/a={value}"));
        }
    }
    let text = "007: ''\ndb:\n  hosts: |\n    a\n    b\n";
    for text in [
        text.to_owned(),
        format!("\u{feff}{}", text.replace('\n', "\r\n")),
    ] {
        assert_eq!(listed(&parse(&text).unwrap()), r"p/007= p/db/hosts=a\nb\n");
    }
    for empty in ["", "{}", "# nothing\n"] {
        assert!(parse(empty).unwrap().is_empty());
    }
}

#[test]
fn an_ambiguous_map_is_refused() {
    for (text, expected) in [
        ("a: 1\na: 2", "given twice"),
        ("a/b: 1\na: {b: 2}", "given twice"),
        ("a: 1\nb:", "keys.yaml:2"),
        ("a: ~", "no value"),
        ("a: [1]", "is a list"),
        ("a: {}", "empty map"),
        ("'': 1", "without a name"),
        ("/a: 1", "double slash"),
        ("p/a: 1", "relative to --prefix"),
        ("a: !!binary YQ==", "tag"),
        ("a: 1\n---\nb: 2", "second document"),
        ("A=1", "expected a YAML or JSON map"),
    ] {
        let error = format!("{:?}", parse(text).unwrap_err());
        assert!(error.contains(expected), "{text}: {error}");
    }
}

#[test]
fn a_directory_gives_only_its_own_visible_files() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("keys");
    for name in ["db", ".git"] {
        fs::create_dir_all(root.join(name)).unwrap();
    }
    for name in ["db/host", ".git/config", "../outside"] {
        fs::write(root.join(name), b"\xff\r\n").unwrap();
    }
    symlink("db/host", root.join("alias")).unwrap();
    let input = Input::read(&root, b"p/").unwrap();
    assert_eq!(
        listed(&input.values),
        r"p/alias=\xff\r\n p/db/host=\xff\r\n"
    );
    assert_eq!(input.hidden_files.len(), 1);
    let link = root.join("link");
    for target in ["../outside", ".git/config", ".", "missing"] {
        symlink(target, &link).unwrap();
        assert!(Input::read(&root, b"p/").is_err(), "{target}");
        fs::remove_file(&link).unwrap();
    }
}

proptest! {
    #[test]
    fn a_json_map_keeps_its_strings(map in btree_map("[a-z0-9 #:]{1,5}", "[\\x00-~é😀]{0,12}", 0..5)) {
        let parsed = parse(&serde_json::to_string(&map).unwrap()).unwrap();
        let pairs = map.into_iter().map(|(name, value)| (format!("p/{name}").into(), value.into()));
        let expected: Values = pairs.collect();
        prop_assert_eq!(parsed, expected);
    }
}
