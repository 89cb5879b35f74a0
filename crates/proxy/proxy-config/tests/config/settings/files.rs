//! The files of Settings: their formats, their schemas, and the limits of checking them.

use proxy_config::{Resource, parse_value};
use serde_json::{Map, Value, json};

use crate::texts;

/// Loading a stored Settings never checks its files.
fn stored(mut fields: Value) -> Resource {
    (fields["kind"], fields["name"]) = ("Settings".into(), "a".into());
    parse_value(
        "/skein/config/default/Settings/a",
        fields.to_string().as_bytes(),
    )
    .unwrap()
}

fn errors(name: &str, text: &str, schema: Value) -> String {
    let resource = stored(json!({"files": {name: text}, "schemas": {name: schema}}));
    texts(&resource.file_errors()).join("\n")
}

#[test]
fn files_are_read_as_people_write_them() {
    for (name, text, value) in [
        ("a.JSON", "\u{feff}{\"a\":\r\n1}", json!({"a": 1})),
        (
            "a.toml",
            "\u{feff}[a]\r\nb = 1979-05-27\r\nc = [1.5]",
            json!({"a": {"b": "1979-05-27", "c": [1.5]}}),
        ),
        ("a.toml", "", json!({})),
        ("a.yml", "# nothing\n", json!(null)),
        (
            "a.yaml",
            "\u{feff}---\r\na: 1\r\n---\r\na: 0x1\r\n---\r\n",
            json!({"a": 1}),
        ),
        (
            "a.yaml",
            "[no, ~, '1', !!str 2, 1e3, inf, !env X, !l [1]]",
            json!(["no", null, "1", "2", 1000, "inf", "X", [1]]),
        ),
        (
            "a.yaml",
            "- &x {a: 1, b: 1}\n- {a: 2, <<: *x}",
            json!([{"a": 1, "b": 1}, {"a": 2, "b": 1}]),
        ),
        (
            "a.yaml",
            "404: a\n? [1]\n: b\nc:",
            json!({"404": "a", "[1]": "b", "c": null}),
        ),
    ] {
        assert_eq!(errors(name, text, json!({"const": value})), "", "{text}");
    }
    let template = stored(json!({"files": {"a.json": "{{", "b": "{{"}, "unchecked": ["a.json"]}));
    assert_eq!(template.file_errors(), []);
}

#[test]
fn malformed_and_explosive_files_are_refused() {
    let doubling = (0..40).map(|it| format!("- &a{} [*a{it}, *a{it}]\n", it + 1));
    let dotted = format!("{}a = {{ ", "a.".repeat(78));
    for (name, text, expected) in [
        ("a.json", "{\n\"a\": 1,\n}", "at line 3 column 1"),
        ("a.toml", "a = 1\na = 2", "at line 2 column 1"),
        ("a.yaml", "a: 1\n---\nb: 1\nb: 2", "given twice at line 4"),
        ("a.yaml", "&a [*a]", "contains it"),
        (
            "a.yaml",
            &format!("- &a0 x\n{}", String::from_iter(doubling)),
            "work limit",
        ),
        ("a.yaml", &"- ".repeat(10_000), "cannot parse"),
        ("a.json", &"[".repeat(10_000), "recursion limit"),
        (
            "a.toml",
            &(dotted.repeat(79) + &"}".repeat(79)),
            "cannot parse",
        ),
    ] {
        let errors = errors(name, text, json!(true));
        assert!(errors.contains(expected), "{expected}: {errors}");
    }
}

#[test]
fn a_schema_covers_overrides_and_every_document() {
    let resource = stored(json!({
        "files": {"a.yaml": "workers: 1"},
        "schemas": {"a.yaml": "properties: {workers: {$ref: '#n'}}\n$defs: {n: {$anchor: n, minimum: 1}}"},
        "overrides": [{"nodes": ["n1"], "files": {"a.yaml": "workers: 1\n---\nworkers: 0"}}],
    }));
    let errors = texts(&resource.file_errors());
    let expected = "overrides[0].files.a.yaml: document 2 violates its schema at `/workers`";
    assert!(
        errors.len() == 1 && errors[0].contains(expected),
        "{errors:?}"
    );
}

#[test]
fn a_large_real_schema_is_within_the_limits() {
    let text = include_str!("../../../../../../config-examples/quickstart.yaml");
    assert_eq!(errors("a.yaml", text, proxy_config::json_schema()), "");
}

#[test]
fn a_schema_loads_nothing_and_has_a_bounded_cost() {
    let file = concat!(
        "file://",
        env!("CARGO_MANIFEST_DIR"),
        "/../../../config-examples/skein.schema.json"
    );
    let level = |it: usize| json!({"$ref": format!("#/$defs/{it}")});
    let mut doubling = Map::from_iter((0..40).map(|it| {
        (
            it.to_string(),
            json!({"allOf": [level(it + 1), level(it + 1)]}),
        )
    }));
    doubling.insert("40".to_owned(), json!(true));
    let nested = "[".repeat(40) + &"]".repeat(40);
    for (schema, expected) in [
        (json!({"$ref": file}), "no file or URL"),
        (json!({"$schema": file}), "no file or URL"),
        (json!("schema.json"), "not a path"),
        (json!({"type": "text"}), "at `/type`"),
        (json!({"pattern": "(?!a)"}), "look-around"),
        (json!({"pattern": "(a{999}){999}"}), "too large"),
        (json!({"$ref": "#"}), "cycle"),
        (
            json!({"items": {"$id": "b", "$ref": "#"}}),
            "only the top level",
        ),
        (
            json!({"$ref": "#/$defs/0", "$defs": doubling}),
            "work limit",
        ),
        (
            json!({"items": {"$ref": "#"}, "contains": {"$ref": "#"}}),
            "work limit",
        ),
    ] {
        let errors = errors("a.json", &nested, schema);
        assert!(errors.contains(expected), "{expected}: {errors}");
    }
}

#[test]
fn each_line_of_a_file_is_one_line_of_a_diff() {
    for text in ["one\ntwo\n", "one\r\ntwo\r\n", "\u{feff}one \n\ttwo"] {
        let yaml = stored(json!({"files": {"a": text}})).to_diff_yaml();
        assert!(
            yaml.lines()
                .any(|it| it.contains("two") && !it.contains("one")),
            "{yaml}"
        );
    }
}
