//! A Service's document stays readable: writes that would break it are refused, and `doctor` names
//! the key if one gets through.

use serde_json::{Value, json};

use crate::harness::{Mesh, Response, request, until, until_some};

const SERVICE: &str = "{kind: Service, name: shop, keys: {prefix: shop/}}";
const REFUSED: i32 = 3;

/// `line` is `METHOD KEY?QUERY`, and `headers` are complete lines.
fn http(mesh: &Mesh, line: &str, headers: &str, body: &str) -> Response {
    let (method, key) = line.split_once(' ').unwrap();
    let (address, length) = (mesh.nodes[0].client(), body.len());
    let text = format!(
        "{method} /v1/keys/{key} HTTP/1.1\r\nhost: {address}\r\n{headers}\
         connection: close\r\ncontent-length: {length}\r\n\r\n{body}"
    );
    request(address.parse().unwrap(), &text).unwrap()
}

fn document(mesh: &Mesh) -> Value {
    let response = http(mesh, "GET shop/", "", "");
    assert_eq!(response.status, 200, "{response:?}");
    serde_json::from_str(&response.body).unwrap()
}

fn problem(mesh: &Mesh) -> Option<String> {
    let report = mesh.skein(&["doctor", "-o", "json"]).json();
    let mut problems = report["problems"].as_array().unwrap().iter();
    let found = problems.find(|it| it["code"] == "keys-unreadable")?;
    found["message"].as_str().map(str::to_owned)
}

#[test]
fn no_command_breaks_the_document_of_a_service_unless_forced() {
    let mesh = Mesh::start(1);
    mesh.apply(SERVICE);
    mesh.skein(&["put", "shop/db", "db1"]).ok();
    mesh.skein(&["put", "other/db", "db1"]).ok();
    mesh.skein(&["put", "other/db/host", "db2"]).ok();
    let export = mesh.skein(&["kv", "export", "other/db/"]).ok().stdout;
    let import = "kv import --strip-prefix other/ --prefix shop/";
    let deep = format!("put shop/{}k 1", "d/".repeat(32));
    for (command, input, key) in [
        ("put shop/db/host db2", &b""[..], "`shop/db`"),
        (
            "put shop/db/host db2 --if-absent --ttl 1m",
            b"",
            "`shop/db`",
        ),
        ("put shop/logo -", b"\xff", "`shop/logo`"),
        (&deep, b"", "`shop/d/d/"),
        (
            "kv apply -f - --prefix shop/",
            b"db: {host: db2}",
            "`shop/db`",
        ),
        (
            "kv diff -f - --prefix shop/",
            b"db: {host: db2}",
            "`shop/db`",
        ),
        (import, export.as_bytes(), "`shop/db`"),
        (
            &format!("{import} --dry-run"),
            export.as_bytes(),
            "`shop/db`",
        ),
    ] {
        let words = Vec::from_iter(command.split(' '));
        let error = mesh.skein_with_input(&words, input).exits(REFUSED).stderr;
        assert!(error.contains(key) && error.contains("--force"), "{error}");
    }
    assert_eq!(http(&mesh, "PUT shop/db/host", "", "db2").status, 422);
    assert_eq!(document(&mesh), json!({ "db": "db1" }));

    let apply = ["kv", "apply", "-f-", "--prefix=shop/", "--prune"];
    mesh.skein_with_input(&apply, b"db: {host: db2}").ok();
    let forced = http(&mesh, "PUT shop/db", "skein-force: true\r\n", "db1");
    assert_eq!(forced.status, 204);
    // It is unreadable already.
    mesh.skein(&["put", "shop/db/port", "5432"]).ok();
    assert_eq!(http(&mesh, "GET shop/", "", "").status, 422);
    assert_eq!(problem(&mesh), None);

    assert_eq!(http(&mesh, "GET shop/?wait=30s", "", "").status, 422);
    let message = until_some("doctor names the key", || problem(&mesh));
    assert!(message.contains("`shop/db`"), "{message}");
    mesh.skein(&["del", "shop/db"]).ok();
    until("the problem ends", || problem(&mesh).is_none());
}

#[test]
fn force_and_etcds_api_write_any_key() {
    let mesh = Mesh::start(1);
    mesh.apply(SERVICE);
    mesh.skein(&["put", "shop/db/host", "db2"]).ok();
    mesh.skein(&["put", "other/db", "db1"]).ok();
    let export = mesh.skein(&["kv", "export", "other/"]).ok().stdout;
    let repair = || {
        assert_eq!(http(&mesh, "GET shop/", "", "").status, 422);
        let deleted = mesh.skein(&["del", "shop/db", "-o=json"]).ok();
        deleted.json()["revision"].as_i64().unwrap()
    };
    for (command, input) in [
        ("put shop/db db1", ""),
        ("kv apply -f - --prefix shop/", "db: db1"),
        ("kv import --strip-prefix other/ --prefix shop/", &export),
    ] {
        let words = Vec::from_iter(command.split(' ').chain(["--force"]));
        mesh.skein_with_input(&words, input.as_bytes()).ok();
        repair();
    }
    // `shop/db` and `db1`.
    let body = r#"{"key":"c2hvcC9kYg==","value":"ZGIx"}"#;
    let (address, length) = (mesh.nodes[0].client(), body.len());
    let put = format!(
        "POST /v3/kv/put HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\
         content-length: {length}\r\n\r\n{body}"
    );
    assert_eq!(request(address.parse().unwrap(), &put).unwrap().status, 200);
    let broken = format!("--to={}", repair() - 1);
    let restore = ["kv", "restore", "shop/", &broken, "--yes", "--force"];
    mesh.skein(&restore[..5]).exits(REFUSED);
    mesh.skein(&restore).ok();
}

#[test]
fn json_is_declared_only_once_the_stored_values_are_json() {
    const POLICY: &str = "{kind: KeyPolicy, name: shop, prefix: shop/, values: json}";
    let mesh = Mesh::start(1);
    mesh.skein(&["put", "shop/db", "secret"]).ok();
    mesh.skein(&["put", "shop/job/1", "", "--ttl=10m"]).ok();
    let error = mesh.try_apply(POLICY, &[]).exits(REFUSED).stderr;
    assert!(
        error.contains("`shop/db` are not") && !error.contains("secret"),
        "{error}"
    );

    let remedy = ["kv", "apply", "-f-", "--prefix=shop/", "--values=json"];
    mesh.skein_with_input(&remedy, b"{db: secret, new: false}")
        .ok();
    mesh.apply(POLICY);
    assert_eq!(document(&mesh), json!({ "db": "secret", "new": false }));

    // As text, this string would come back as a boolean.
    let parent = ["kv", "apply", "-f-", "--prefix=/"];
    mesh.apply("{kind: KeyPolicy, name: nested, prefix: /shop/, values: json}");
    let refused = mesh.skein_with_input(&parent, b"shop: {new: 'true'}");
    assert!(refused.exits(REFUSED).stderr.contains("/shop/new"));
    mesh.skein_with_input(&parent, b"motd: hello").ok();
}

#[test]
fn force_is_not_offered_against_a_policy() {
    let mesh = Mesh::start(1);
    mesh.apply("{kind: KeyPolicy, name: shop, prefix: shop/, values: json}");
    mesh.apply("{kind: Service, name: shop, keys: {prefix: shop/}}");
    let refusal = mesh.skein(&["put", "shop/host", "db2"]).stderr;
    assert!(
        refusal.contains("KeyPolicy/shop") && !refusal.contains("--force"),
        "{refusal}"
    );
}
