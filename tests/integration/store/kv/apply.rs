//! What `skein kv apply` writes is what programs read.

use serde_json::{Value, json};

use crate::harness::{CommandOutput, Mesh, get};

const JSON_POLICY: &str = "{kind: KeyPolicy, name: shop, prefix: shop/, values: json}";

fn pipe(mesh: &Mesh, line: &str, input: &str) -> CommandOutput {
    mesh.skein_with_input(&Vec::from_iter(line.split(' ')), input.as_bytes())
}

fn document(mesh: &Mesh, prefix: &str) -> Value {
    let path = format!("/v1/keys/{prefix}");
    let response = get(mesh.nodes[0].address(2379), "localhost", &path).unwrap();
    assert_eq!(response.status, 200, "{response:?}");
    serde_json::from_str(&response.body).unwrap()
}

#[test]
fn the_printed_steps_turn_a_text_prefix_into_a_json_prefix() {
    let mesh = Mesh::start(1);
    let apply = "kv apply -f - --prefix shop/";
    pipe(&mesh, apply, "db: db1").ok();
    let file = "db: db1\ndebug: false\nproxy:\npresence: { 'https://a.example': false }";
    let error = pipe(&mesh, apply, file).exits(3).stderr;
    for field in ["`shop/debug`", "`shop/proxy`", "https://a.example`"] {
        assert!(error.contains(field), "{error}");
    }
    assert_eq!(document(&mesh, "shop/"), json!({"db": "db1"}));

    let policy = error.split_once("echo '").unwrap().1;
    let policy = policy.split_once("' | skein apply -f -").unwrap().0;
    let early = pipe(&mesh, "apply -f -", policy).exits(3).stderr;
    assert!(early.contains("shop/db"), "{early}");
    assert!(error.contains("`--values json`"), "{error}");
    pipe(&mesh, &format!("{apply} --values json"), file).ok();
    pipe(&mesh, "apply -f -", policy).ok();
    pipe(&mesh, "kv diff -f - --prefix shop/ --exit-code", file).ok();
    let presence = json!({"https://a.example": false});
    let expected = json!({"db": "db1", "debug": false, "proxy": null, "presence": presence});
    assert_eq!(document(&mesh, "shop/"), expected);
}

#[test]
fn a_field_changes_its_shape_only_with_prune() {
    let mesh = Mesh::start(1);
    pipe(&mesh, "apply -f -", JSON_POLICY).ok();
    let apply = "kv apply -f - --prefix shop/";
    pipe(&mesh, apply, "m: {}").ok();
    for shape in [json!({"a": 1}), json!({"a": 1, "b/c": 2})] {
        let (before, file) = (document(&mesh, "shop/"), json!({"m": shape}));
        let error = pipe(&mesh, apply, &file.to_string()).exits(3).stderr;
        assert!(
            error.contains("`shop/m`") && error.contains("--prune"),
            "{error}"
        );
        assert_eq!(document(&mesh, "shop/"), before);
        pipe(&mesh, &format!("{apply} --prune"), &file.to_string()).ok();
        assert_eq!(document(&mesh, "shop/"), file);
    }
}

#[test]
fn an_export_and_its_overrides_reach_another_prefix_in_one_revision() {
    let mesh = Mesh::start(1);
    let staging = "{db: {host: staging, port: 1}, debug: false}";
    pipe(
        &mesh,
        "kv apply -f - --prefix staging/ --values text",
        staging,
    )
    .ok();
    let export = pipe(&mesh, "kv export staging/", "").ok().stdout;
    let overrides = mesh.dir.path().join("prod.toml");
    std::fs::write(&overrides, "db.host = 'prod'").unwrap();
    let flags = format!("-f - -f {} --prefix prod/ --prune", overrides.display());
    let run = |command: &str, input: &str| pipe(&mesh, &format!("kv {command} {flags}"), input);

    assert!(
        run("diff", &export)
            .exits(3)
            .stderr
            .contains("--strip-prefix")
    );
    run("diff --strip-prefix staging", &export).exits(2);
    let diff = run("diff --strip-prefix staging/ -o json", &export)
        .ok()
        .json();
    let applied = run("apply --strip-prefix staging/ -o json", &export)
        .ok()
        .json();
    assert_eq!(applied["changes"], diff["changes"]);
    assert_eq!(applied["revision"], diff["revision"].as_i64().unwrap() + 1);
    let expected = json!({"db": {"host": "prod", "port": "1"}, "debug": "false"});
    assert_eq!(document(&mesh, "prod/"), expected);
    // A failed export must not leave only the overrides.
    assert!(
        run("apply", "")
            .exits(3)
            .stderr
            .contains("nothing was pruned")
    );
}

#[test]
fn a_copy_of_a_json_prefix_keeps_its_types() {
    let mesh = Mesh::start(1);
    pipe(&mesh, "apply -f -", JSON_POLICY).ok();
    pipe(&mesh, "kv apply -f - --prefix shop/", "debug: false").ok();
    let export = pipe(&mesh, "kv export shop/", "").ok().stdout;
    let copy = "kv apply -f - --strip-prefix shop/ --prefix prod/";
    let error = pipe(&mesh, copy, &export).exits(3).stderr;
    assert!(error.contains("prod/debug"), "{error}");
    assert_eq!(document(&mesh, "prod/"), json!({}));

    pipe(&mesh, &format!("{copy} --values json --dry-run"), &export).ok();
    pipe(&mesh, "apply -f -", &JSON_POLICY.replace("shop", "prod")).ok();
    pipe(&mesh, copy, &export).ok();
    assert_eq!(document(&mesh, "prod/"), json!({"debug": false}));

    let (as_text, from_text) = (
        export.replace("shop/", "text/"),
        "kv apply -f - --strip-prefix text/ --prefix prod/",
    );
    pipe(&mesh, from_text, &as_text).exits(3);
    pipe(&mesh, &format!("{from_text} --values json"), &as_text).ok();

    // A text prefix may contain a JSON prefix, if its copy does.
    let nested = export.replace("shop/", "a/shop/");
    let copy = "kv apply -f - --strip-prefix a/ --prefix b/";
    let declare = |parent: &str| {
        let policy =
            format!("{{kind: KeyPolicy, name: {parent}, prefix: {parent}/shop/, values: json}}");
        pipe(&mesh, "apply -f -", &policy).ok();
    };
    declare("a");
    pipe(&mesh, copy, &nested).exits(3);
    declare("b");
    pipe(&mesh, copy, &nested).ok();
    assert_eq!(document(&mesh, "b/"), json!({"shop": {"debug": false}}));
}

#[test]
fn a_prefix_stops_holding_json_only_if_that_is_accepted() {
    let mesh = Mesh::start(1);
    pipe(&mesh, "apply -f -", JSON_POLICY).ok();
    pipe(&mesh, "kv apply -f - --prefix shop/", "debug: false").ok();
    let as_text = JSON_POLICY.replace("values", "format");
    for (command, input) in [
        ("apply -f -", &*as_text),
        ("apply -f -", &JSON_POLICY.replace("shop/", "shop/db/")),
        ("config delete KeyPolicy/shop", ""),
    ] {
        let error = pipe(&mesh, command, input).exits(1).stderr;
        assert!(error.contains("--accept "), "{error}");
    }
    pipe(
        &mesh,
        "apply -f -",
        &JSON_POLICY.replace('}', ", max_size: 1MiB}"),
    )
    .ok();
    // Another policy can take over.
    let wider = "{kind: KeyPolicy, name: wider, prefix: s, values: json}";
    pipe(&mesh, "apply -f -", &format!("{as_text}\n---\n{wider}")).ok();
    assert_eq!(document(&mesh, "shop/"), json!({"debug": false}));

    pipe(&mesh, "config delete KeyPolicy/wider --accept-impact", "").ok();
    assert_eq!(document(&mesh, "shop/"), json!({"debug": "false"}));
}
