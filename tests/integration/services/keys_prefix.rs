//! A Service's `keys.prefix`: what it grants, who may set it, and how it is revoked.

use std::net::SocketAddr;

use crate::harness::{Caller, Mesh, SecureMesh, WAIT_TIMEOUT};

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

fn service(keys: &str) -> String {
    format!("{{kind: Service, name: shop, keys: {keys}}}")
}

fn connect(mesh: &SecureMesh) -> (SocketAddr, Caller) {
    let mut address = mesh.nodes[0].service_proxy();
    address.set_port(address.port() - 1);
    let caller = mesh.nodes[0].connect_as("shop", address);
    caller.stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    (address, caller)
}

/// The status and the body of the response to `line`, such as `GET /v1/service/`.
fn send(mesh: &SecureMesh, line: &str, body: &str) -> (u16, String) {
    let (address, caller) = connect(mesh);
    let (mut connection, length) = (caller.http(), body.len());
    let request =
        format!("{line} HTTP/1.1\r\nhost: {address}\r\ncontent-length: {length}\r\n\r\n{body}");
    connection.send(request.as_bytes()).unwrap();
    let response = connection.read_response().unwrap();
    (response.status, response.body.trim_end().to_owned())
}

#[test]
fn a_service_gets_its_prefix_and_loses_it_at_once() {
    let mesh = SecureMesh::for_services(1);
    let status = |line: &str| send(&mesh, line, if line.starts_with("PUT") { "1" } else { "" }).0;
    for key in ["shop/workers", "shop/db/port", "shopping/a", "shared/a"] {
        mesh.skein(&["put", key, "4"]).ok();
    }
    mesh.apply(&service("true"));
    assert_eq!(status("PUT /v1/service/own"), 204);
    assert_eq!(status("GET /v1/keys//skein/keys/default/shop/own"), 200);
    let grant = "role grant-permission skein-service/default/shop read shared/ --prefix";
    mesh.skein(&words(grant)).ok();

    mesh.apply(&service("{prefix: shop/}"));
    let document = r#"{"db":{"port":"4"},"workers":"4"}"#;
    assert_eq!(send(&mesh, "GET /v1/service/", ""), (200, document.into()));
    assert_eq!(send(&mesh, "GET /v1/service", ""), (200, document.into()));
    assert_eq!(status("PUT /v1/service/workers"), 403);
    assert_eq!(status("GET /v1/keys/shopping/a"), 403);
    assert_eq!(status("GET /v1/keys//skein/keys/default/shop/own"), 403);

    mesh.apply(&service("{prefix: shop/, access: readwrite}"));
    assert_eq!(status("PUT /v1/service/workers"), 204);

    // A request that waits across the change gets nothing of what is written after it.
    let (address, caller) = connect(&mesh);
    let mut waiting = caller.http();
    let get = format!("GET /v1/keys/shop/workers?wait=5m HTTP/1.1\r\nhost: {address}\r\n");
    waiting.send(format!("{get}\r\n").as_bytes()).unwrap();
    let first = waiting.read_response().unwrap();
    let tag = first.header("etag").unwrap();
    let request = format!("{get}if-none-match: {tag}\r\n\r\n");
    waiting.send(request.as_bytes()).unwrap();
    mesh.apply(&service("{prefix: shop/db/}"));
    mesh.skein(&["put", "shop/workers", "later"]).ok();
    assert_eq!(waiting.read_response().unwrap().status, 403);
    assert_eq!(send(&mesh, "GET /v1/service/port", ""), (200, "4".into()));
    assert_eq!(status("PUT /v1/service/port"), 403);
    assert_eq!(status("GET /v1/keys/shared/a"), 200);

    mesh.apply(&service("true"));
    assert_eq!(status("GET /v1/keys/shop/db/port"), 403);
    assert_eq!(status("PUT /v1/service/own"), 204);
    assert_eq!(status("GET /v1/keys/shared/a"), 200);
}

#[test]
fn only_an_author_with_the_permission_sets_or_widens_a_prefix() {
    let mesh = Mesh::start(1);
    for line in [
        "user add root --new-password pw",
        "user grant-role root root",
        "user add team --new-password pw",
        "role add team",
        "role grant-permission team readwrite /skein/config/team/ --prefix",
        "role grant-permission team read team/ --prefix",
        "user grant-role team team",
        "auth enable",
    ] {
        mesh.skein(&words(line)).ok();
    }
    let apply = |user: &str, fields: &str| {
        let yaml = format!("{{kind: Service, namespace: team, name: app, {fields}}}");
        mesh.try_apply(&yaml, &["--user", &format!("{user}:pw")])
    };
    let refused = |fields: &str, needs: &str| {
        let output = apply("team", fields);
        assert!(output.stderr.contains(needs), "{}", output.stderr);
    };
    refused("keys: {prefix: bank/}", "`read` on the prefix `bank/`");
    refused("keys: {prefix: team/, access: readwrite}", "`readwrite`");
    refused("keys: {prefix: /skein/keys/team/}", "`read`");
    apply("team", "keys: {prefix: /skein/keys/team/app/}").ok();
    apply("team", "keys: {prefix: team/}").ok();

    // The team can edit and narrow what an administrator has granted, but not get it back.
    apply("root", "keys: {prefix: bank/}").ok();
    apply("team", "keys: {prefix: bank/}, labels: {a: b}").ok();
    apply("team", "keys: {prefix: bank/rates/}").ok();
    let undo = mesh.skein(&words("config rollback --namespace team --user team:pw"));
    assert!(undo.stderr.contains("`bank/`"), "{}", undo.stderr);
    let key = "/skein/config/team/Service/app";
    let raw = r#"{"kind":"Service","namespace":"team","name":"app","keys":{"prefix":"bank/"}}"#;
    let put = mesh.skein(&["put", key, raw, "--user", "team:pw"]);
    assert!(put.stderr.contains("`bank/`"), "{}", put.stderr);
    let stored = mesh.skein(&["get", key, "--user", "team:pw"]).ok().stdout;
    assert!(stored.contains("bank/rates/"), "{stored}");
    mesh.skein(&words("config rollback --user root:pw")).ok();

    // The team may steer a roll-out of its namespace, but that does not undo a revocation.
    let revoked = "{kind: Service, namespace: team, name: app}";
    mesh.try_apply(revoked, &words("--confirm-within 1h --user root:pw"))
        .ok();
    let abort = mesh.skein(&words("rollout abort --user team:pw"));
    assert!(abort.stderr.contains("`bank/`"), "{}", abort.stderr);
    mesh.skein(&words("rollout abort --user root:pw")).ok();
}
