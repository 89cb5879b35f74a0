//! The rules for keys that are not an ordinary document. `cli-store` tests the way there and back.

use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use serde_json::Value;

use crate::Encoding::{Json, Text};
use crate::{DEPTH_MAX, Encoding, Error, check_json, parse, render};

fn rendered(keys: &[(&str, &str)], encoding: Encoding) -> Result<String, Error> {
    let keys = keys.iter();
    render(
        keys.map(|(key, value)| (key.as_bytes(), value.as_bytes())),
        encoding,
    )
}

#[test]
fn keys_nest_and_values_are_copied() {
    let keys = [("workers", "1.10\n"), ("db-2", "[]"), ("db/host", "\"a\"")];
    let text = r#"{"db":{"host":"\"a\""},"db-2":"[]","workers":"1.10\n"}"#;
    assert_eq!(rendered(&keys, Text).unwrap(), text);
    let json = r#"{"db":{"host":"a"},"db-2":[],"workers":1.10}"#;
    assert_eq!(rendered(&keys, Json).unwrap(), json);
}

#[test]
fn folders_and_empty_names_have_a_place() {
    for (keys, expected) in [
        (&[][..], "{}"),
        (&[("", "")], "{}"),
        (&[("db/", "")], r#"{"db":{}}"#),
        (&[("db", ""), ("db/a", "1")], r#"{"db":{"a":"1"}}"#),
        (&[("a//b", "1")], r#"{"a":{"":{"b":"1"}}}"#),
    ] {
        assert_eq!(rendered(keys, Text).unwrap(), expected);
    }
    assert_eq!(render([(&b"\xff"[..], &b"1"[..])], Text).unwrap(), "{}");
}

#[test]
fn a_key_that_does_not_fit_is_named() {
    let key = |keys: &[_], encoding| rendered(keys, encoding).unwrap_err().key().to_owned();
    assert_eq!(key(&[("db", "1"), ("db/host", "1")], Text), "db");
    assert_eq!(key(&[("db/", "1")], Text), "db");
    // A value must not add names to the object around it.
    for value in ["", "db1", r#"1,"admin":true"#] {
        assert_eq!(key(&[("db/host", value)], Json), "db/host");
    }
    let binary = render([(&b"a/b"[..], &b"\xff"[..])], Text);
    assert_eq!(binary.unwrap_err().key(), "a/b");
    let nested = |levels| "a/".repeat(levels - 1) + "a";
    assert!(rendered(&[(&nested(DEPTH_MAX), "1")], Text).is_ok());
    assert!(rendered(&[(&nested(DEPTH_MAX + 1), "1")], Text).is_err());
    assert!(rendered(&[("a", &"[".repeat(100_000))], Json).is_err());
}

#[test]
fn locks_are_omitted_but_other_leased_keys_are_not() {
    for (key, value, lease, in_text, in_json) in [
        ("shop/job/1a", "", 26, false, false),
        ("shop/job/1a", "m1 pid 7", 26, false, false),
        ("shop/leader/1a", "m1", 26, true, false),
        ("shop/workers/1a", r#"{"port": 1}"#, 26, true, true),
        ("shop/election/a/26", "m1", 26, true, false),
        ("shop/present/m1", "", 26, true, false),
        ("shop/banner", "m1 pid 7", 26, true, true),
        ("shop/job/0", "", 0, true, true),
    ] {
        let includes = |it: Encoding| it.includes(key.as_bytes(), value.as_bytes(), lease);
        assert_eq!(
            (includes(Text), includes(Json)),
            (in_text, in_json),
            "{key}"
        );
    }
}

proptest! {
    #[test]
    fn both_readers_agree_on_any_keys(
        keys in btree_map("[aé/-]{1,4}", vec(prop::sample::select(&b"1\"[]\xff"[..]), 0..3), 0..6),
    ) {
        let pairs = || keys.iter().map(|(key, value)| (key.as_bytes(), &value[..]));
        let document = render(pairs(), Json);
        prop_assert_eq!(&render(pairs().rev(), Json), &document);
        let document = document.map(|it| serde_json::from_str::<Value>(&it).unwrap());
        let key = |error: Error| error.key().to_owned();
        prop_assert_eq!(document.map_err(key), parse::<Value>(pairs(), Json).map_err(key));
    }
}

/// Asserts that a parser which builds the tree has the same verdict, for the same reason.
fn assert_checked_like_a_tree(text: &[u8]) {
    match serde_json::from_slice::<Value>(text) {
        Ok(_) => assert_eq!(check_json(text), Ok(())),
        Err(error) => {
            let found = check_json(text).unwrap_err();
            assert!(found.problem().contains(&error.to_string()));
        }
    }
}

#[test]
fn checking_json_limits_the_depth_and_reads_strings() {
    for depth in [127, 128, 100_000] {
        assert_checked_like_a_tree(("[".repeat(depth) + &"]".repeat(depth)).as_bytes());
    }
    assert_checked_like_a_tree(b"[\"\xff\"]");
}

proptest! {
    #[test]
    fn checking_json_accepts_what_a_parser_accepts(
        text in r#"(\[|\]|\{"a":|\{"\\ud800":|\}|,|null|true|-1|2|0\.5|1e999|"\\n"|"\\ud800"){1,5}"#,
    ) {
        assert_checked_like_a_tree(text.as_bytes());
    }
}
