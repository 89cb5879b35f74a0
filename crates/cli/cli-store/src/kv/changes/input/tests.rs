//! Maps and directories as people write them.

use std::os::unix::fs::symlink;

use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use serde_json::{Value as Json, json};

use super::*;

fn parse(text: &str) -> Result<Values, CommandError> {
    parse_as(text, Encoding::Text)
}

fn parse_as(text: &str, encoding: Encoding) -> Result<Values, CommandError> {
    let mut input = Input {
        encoding,
        ..Input::default()
    };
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
fn lists_are_json_and_with_the_option_so_is_every_value() {
    let list = "a: [x, 80, '80', 1.10, 007, no, true, FALSE, 'True', Null, ~, {b: []}]";
    for encoding in [Encoding::Text, Encoding::Json] {
        let expected = r#"["x",80,"80",1.10,"007","no",true,false,"True",null,null,{"b":[]}]"#;
        assert_eq!(parse_as(list, encoding).unwrap()[&b"p/a"[..]], expected);
    }
    let values = parse_as("a: 4\nb: '4'\nc: {d: db1, e: {}}\nf: null", Encoding::Json).unwrap();
    let values = Vec::from_iter(values.into_values());
    assert_eq!(values, ["4", r#""4""#, r#""db1""#, "{}", "null"]);
}

/// Any JSON object whose outer names are not empty and have no `/`.
fn documents() -> impl Strategy<Value = Json> {
    let name = "[a-c0-9 .é\"-]{1,3}";
    let leaf = prop_oneof![
        Just(Json::Null),
        any::<bool>().prop_map(Json::from),
        any::<i64>().prop_map(Json::from),
        any::<u64>().prop_map(Json::from),
        any::<i16>().prop_map(|it| json!(f64::from(it) / 8.0)),
        "[\\x00-~é😀]{0,6}|null|true|~|4|1\\.10|\\[\\]".prop_map(Json::from),
    ];
    let value = leaf.prop_recursive(4, 24, 4, move |inner| {
        prop_oneof![
            vec(inner.clone(), 0..4).prop_map(Json::from),
            btree_map(name, inner, 0..4).prop_map(|it| json!(it)),
        ]
    });
    // Some are deeper than keys may be nested.
    let depth = prop_oneof![9 => Just(0), 1 => 28..36];
    (btree_map(name, value, 0..5), depth)
        .prop_map(|(map, depth)| (0..depth).fold(json!(map), |inner, _| json!({"n": inner})))
}

#[test]
fn aliases_and_long_names_expand_only_up_to_the_limit() {
    let text = "x".repeat(10_000);
    for (count, is_accepted) in [(500, true), (5000, false)] {
        let fields = |value| String::from_iter((0..count).map(|it| format!("k{it}: {value}, ")));
        for map in [
            format!("{{a: &a {text}, {}}}", fields("*a")),
            format!("{{? {text} : {{{}}}}}", fields("x")),
        ] {
            let error = parse(&map).err().map(|it| format!("{it:?}"));
            assert_eq!(error.is_none(), is_accepted, "{error:?}");
            assert!(error.is_none_or(|it| it.contains("expands to more than")));
        }
    }
}

#[test]
fn an_ambiguous_map_is_refused() {
    for (text, expected) in [
        ("a: 1\na: 2", "given twice"),
        ("a/b: 1\na: {b: 2}", "given twice"),
        ("a: 1\nb:", "keys.yaml:2"),
        ("a: ~", "no value"),
        ("a: [{b: 1, b: 2}]", "given twice"),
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
    let input = Input::read(&root, b"p/", Encoding::Text).unwrap();
    assert_eq!(
        listed(&input.values),
        r"p/alias=\xff\r\n p/db/host=\xff\r\n"
    );
    assert_eq!(input.hidden_files.len(), 1);
    assert!(Input::read(&root, b"p/", Encoding::Json).is_err());
    let link = root.join("link");
    for target in ["../outside", ".git/config", ".", "missing"] {
        symlink(target, &link).unwrap();
        assert!(
            Input::read(&root, b"p/", Encoding::Text).is_err(),
            "{target}"
        );
        fs::remove_file(&link).unwrap();
    }
}

proptest! {
    /// `follow` and GET read keys with these two functions.
    #[test]
    fn with_json_values_a_document_comes_back_unchanged(document in documents()) {
        let values = parse_as(&document.to_string(), Encoding::Json).unwrap();
        let keys = || values.iter().map(|(key, value)| (&key["p/".len()..], &value[..]));
        prop_assert_eq!(&key_document::parse::<Json>(keys(), Encoding::Json).unwrap(), &document);
        let rendered = key_document::render(keys(), Encoding::Json).unwrap();
        prop_assert_eq!(serde_json::from_str::<Json>(&rendered).unwrap(), document);
    }

    #[test]
    fn a_json_map_keeps_its_strings(map in btree_map("[a-z0-9 #:]{1,5}", "[\\x00-~é😀]{0,12}", 0..5)) {
        let parsed = parse(&serde_json::to_string(&map).unwrap()).unwrap();
        let pairs = map.into_iter().map(|(name, value)| (format!("p/{name}").into(), value.into()));
        let expected: Values = pairs.collect();
        prop_assert_eq!(parsed, expected);
    }
}
