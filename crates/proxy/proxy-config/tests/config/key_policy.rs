//! The `KeyPolicy` kind, and its check of values.

use proxy_config::resource::Spec;
use proxy_config::{NodeClass, Resource, Selection, parse_documents, parse_value, validate_config};
use serde_json::{Value, json};

use crate::{set, texts};

fn parse(fields: &str) -> Result<Resource, String> {
    let parsed = parse_documents(
        "in.yaml",
        &format!("{{kind: KeyPolicy, name: a, {fields}}}"),
    );
    parsed
        .map(|mut it| it.remove(0))
        .map_err(|it| texts(&it).join("\n"))
}

fn check(fields: &str, value: impl AsRef<[u8]>) -> Result<(), String> {
    let Spec::KeyPolicy(spec) = parse(&format!("prefix: a/, {fields}")).unwrap().spec else {
        unreachable!("it is a KeyPolicy")
    };
    let checked = spec.checker().unwrap().unwrap().check(value.as_ref());
    checked.map_err(|error| error.to_string())
}

#[test]
fn the_stored_form_has_the_schema_of_values_and_what_the_store_reads() {
    for (written, schema) in [
        ("1", Value::Null),
        ("true", json!(true)),
        ("{minimum: 1}", json!({"minimum": 1})),
        ("'type: object'", json!("type: object")),
    ] {
        let fields = format!("prefix: /skein/keys/, history: {{versions: 3}}, schema: {written}");
        let policy = parse(&fields).unwrap();
        let (key, value) = (policy.key(), policy.canonical_json());
        let stored: Value = serde_json::from_slice(&value).unwrap();
        assert!(key.starts_with(model::KEY_POLICY_PREFIX));
        assert_eq!(stored["prefix"], "/skein/keys/");
        assert_eq!(stored["history"]["versions"], 3);
        assert_eq!(stored["schema"], schema);
        assert_eq!(parse_value(&key, &value).unwrap(), policy);
    }
}

#[test]
fn an_agent_never_receives_a_policy() {
    let policy = parse("prefix: a/, history: {}").unwrap();
    let mut selection = Selection::new(NodeClass::default());
    selection.advance(&set(&policy.to_yaml()));
    assert!(selection.resources().is_empty());
}

#[test]
fn invalid_fields_are_refused() {
    for (fields, expected) in [
        ("prefix: /skein/config/", "Skein's own keys"),
        ("prefix: a, namespace: b", "remove its namespace"),
        ("prefix: a, nodes: [n1]", "remove `nodes`"),
        ("prefix: a, history: {versions: 0}", "set 1 to 1000"),
        ("prefix: a, history: {max_age: 0s}", "duration is zero"),
        ("prefix: a, max_size: 0B", "size is zero"),
        ("prefix: a, schema: {type: thing}", "cannot use this schema"),
    ] {
        let error = parse(fields).unwrap_err();
        assert!(error.contains(expected), "{fields}: {error}");
    }
}

#[test]
fn prefixes_are_unique_and_limited_in_number() {
    let errors = |count: usize, prefixes: usize| {
        let policy = |n: usize| {
            format!(
                "---\n{{kind: KeyPolicy, name: p{n}, prefix: a{}}}\n",
                n % prefixes
            )
        };
        let config = set(&String::from_iter((0..count).map(policy)));
        texts(&validate_config(&config).err().unwrap_or_default()).join("\n")
    };
    assert_eq!(errors(256, 256), "");
    assert!(errors(257, 257).contains("limit of 256"));
    assert!(errors(2, 1).contains("KeyPolicy/p0 has the same prefix"));
}

#[test]
fn a_problem_is_short_and_has_its_position() {
    let twice = format!("{0}: 1\n{0}: 2", "ä".repeat(400));
    let cases: [(&str, &[u8], &str); 7] = [
        ("format: json", b"", "line 1"),
        ("format: json", b"{\n  x", "line 2 column 3"),
        ("format: json", b"\n\"\xff\"", "UTF-8 at line 2 column 2"),
        ("format: toml", b"a = 1\nb = ?", "line 2"),
        ("format: yaml", twice.as_bytes(), "line 2 column 1"),
        ("schema: {items: {type: integer}}", b"[1, true]", "at `/1`"),
        (
            "format: yaml, schema: {minimum: 1}",
            b"1\n---\n0",
            "document 2",
        ),
    ];
    for (fields, value, expected) in cases {
        let problem = check(fields, value).unwrap_err();
        assert!(
            problem.contains(expected) && problem.len() < 320,
            "{problem}"
        );
    }
}

#[test]
fn only_yaml_may_start_with_a_byte_order_mark() {
    for (fields, value) in [
        ("format: json", "1"),
        ("schema: {}", "1"),
        ("format: toml", "a = 1"),
    ] {
        assert_eq!(check(fields, value), Ok(()));
        let problem = check(fields, format!("\u{feff}{value}")).unwrap_err();
        assert!(problem.contains("byte order mark"), "{problem}");
    }
    assert_eq!(check("format: yaml", "\u{feff}a: 1"), Ok(()));
    assert_eq!(check("format: json", "\"\u{feff}\""), Ok(()));
}

#[test]
fn no_depth_overflows_the_stack_of_the_caller() {
    for depth in [1, 16, 32, 70, 120, 1000] {
        let nested = "[".repeat(depth) + &"]".repeat(depth);
        for format in ["json", "yaml"] {
            let fields = format!("format: {format}, schema: {{items: {{$ref: '#'}}}}");
            assert_eq!(check(&fields, &nested).is_ok(), depth <= 120, "{depth}");
        }
        let tables = format!("a = {}1{}", "{a = ".repeat(depth), "}".repeat(depth));
        assert_eq!(
            check("format: toml", tables).is_ok(),
            depth <= 70,
            "{depth}"
        );
    }
}

#[test]
fn json_values_imply_their_format() {
    assert!(check("values: json", "false").is_ok() && check("values: json", "db1").is_err());
    assert!(parse("prefix: a/, values: json, format: json").is_ok());
    let error = parse("prefix: a/, values: json, format: yaml").unwrap_err();
    assert!(error.contains("implies the format"), "{error}");
}

#[test]
fn a_services_prefix_ends_in_a_slash_and_spares_skeins_keys() {
    let errors = |keys: &str| {
        let parsed = parse_documents("in", &format!("{{kind: Service, name: a, keys: {keys}}}"));
        parsed.err().map(|it| texts(&it).join("\n"))
    };
    for prefix in [
        "shop/",
        "/shop/",
        "/skein/keys/default/a/",
        "/skeins/",
        "ä b/",
    ] {
        assert_eq!(errors(&format!("{{prefix: '{prefix}'}}")), None);
    }
    for (keys, problem) in [
        ("{prefix: shop}", "must end in `/`"),
        ("{prefix: ''}", "must end in `/`"),
        ("{prefix: /}", "Skein's own keys"),
        ("{prefix: /skein/}", "Skein's own keys"),
        ("{prefix: /skein/config/a/}", "Skein's own keys"),
        ("{prefix: \"a\\tb/\"}", "control character"),
        ("{prefix: a/, access: all}", "readwrite"),
        ("{access: read}", "prefix"),
    ] {
        let error = errors(keys).unwrap_or_default();
        assert!(error.contains(problem), "{keys}: {error}");
    }
}
