//! The audit log of real nodes.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use serde_json::{Value, json};

use crate::harness::{Login, Mesh, SecureMesh, real_timeouts, skein, until};
use crate::identity::access::{Client, words};

/// Puts `b` and, in a nested transaction, deletes `c` to `d`. The branches that put `x` do not run.
const TXN: &str = r#"{
    "success": [
        {"request_put": {"key": "Yg==", "value": "aHVudGVyMg=="}},
        {"request_txn": {
            "compare": [{"key": "eg==", "target": "VERSION", "version": 7}],
            "success": [{"request_put": {"key": "eA=="}}],
            "failure": [{"request_delete_range": {"key": "Yw==", "range_end": "ZA=="}}]}}],
    "failure": [{"request_put": {"key": "eA=="}}]}"#;

struct Log(String);

impl Log {
    /// Stops the nodes, so that the log is complete.
    fn after_stopping(mesh: &mut Mesh, path: &Path) -> Self {
        for node in &mut mesh.nodes {
            assert!(node.stop().success());
        }
        Self(fs::read_to_string(path).unwrap())
    }

    /// The only line with this action and outcome whose target has these fields.
    #[track_caller]
    fn only(&self, action: &str, outcome: &str, target: Value) -> Value {
        let fields = target.as_object().unwrap();
        let lines = serde_json::Deserializer::from_str(&self.0).into_iter::<Value>();
        let mut found = Vec::from_iter(lines.map(Result::unwrap).filter(|line| {
            let has_target = fields.iter().all(|(name, it)| line["target"][name] == *it);
            line["action"] == action && line["outcome"] == outcome && has_target
        }));
        assert_eq!(found.len(), 1, "{action} {target} in\n{}", self.0);
        found.remove(0)
    }
}

#[test]
fn each_change_has_one_line_with_its_author_and_without_secrets() {
    real_timeouts();
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("audit.log");
    // Both servers append to it, so a forwarded call would appear twice.
    let mut mesh = SecureMesh::start_with(2, &[], &["--audit-log", path.to_str().unwrap()]);
    let (token, admin) = (mesh.token("admin", &[]), Login::empty());
    admin.skein(&["login", &token, "--name", "ada"]).ok();
    for node in &mesh.nodes {
        node.skein(&["put", &node.name, "hunter2"]).ok();
    }
    let client = Client::of(&mesh.nodes[1], Some(admin.credentials()));
    for (method, body) in [
        ("kv/txn", TXN),
        (
            "kv/txn",
            r#"{"success": [{"request_range": {"key": "YQ=="}}]}"#,
        ),
        ("lease/grant", r#"{"ID": 10, "TTL": 600}"#),
        ("lock/lock", r#"{"name": "bA==", "lease": 10}"#),
        ("lease/revoke", r#"{"ID": 10}"#),
        ("auth/user/add", r#"{"name": "app", "password": "hunter2"}"#),
    ] {
        assert_eq!(client.post(&format!("/v3/{method}"), body), Some(200));
    }
    for name in ["a", "b"] {
        mesh.apply(&format!(
            "{{ kind: Cluster, name: {name}, endpoints: ['unix:/hunter2'] }}"
        ));
    }
    admin.skein(&words("config rollback -y")).ok();
    admin.skein(&words("del n --prefix")).ok();
    let snapshot = dir.path().join("snapshot");
    admin
        .skein(&[
            "snapshot",
            "save",
            snapshot.to_str().unwrap(),
            "--keys-kept-separately",
        ])
        .ok();
    admin.skein(&["logout"]).ok();

    let log = Log::after_stopping(&mut mesh, &path);
    let ok = |action, target| log.only(action, "ok", target);
    for name in ["n1", "n2"] {
        let line = ok("KV/Put", json!({ "key": name }));
        assert_eq!([&line["node"], &line["who"]["name"]], [name, name]);
        assert!(line["source"].as_str().unwrap().starts_with("127."));
    }
    let joined = &ok("Enrollment/Join", json!({ "name": "ada" }))["target"];
    ok(
        "Identity/CreateToken",
        json!({ "role": "admin", "token": joined["token"] }),
    );
    let txn = ok("KV/Txn", json!({}));
    let ada = json!({ "name": "ada", "role": "admin", "id": joined["id"], "user": "root" });
    assert_eq!(txn["who"], ada);
    let ran = json!([{ "put": { "key": "b" } }, { "delete": { "key": "c", "range_end": "d" } }]);
    assert_eq!(txn["target"]["operations"], ran);
    ok("Lock/Lock", json!({ "name": "l", "key": "l/a" }));
    ok("Lease/LeaseRevoke", json!({ "lease": "000000000000000a" }));
    ok("Auth/UserAdd", json!({ "user": "app" }));
    let cluster = |verb: &str| json!({ "resources": [{ verb: "Cluster/default/b" }] });
    ok("Proposals/Submit", cluster("apply"));
    ok("Changes/Rollback", cluster("delete"));
    ok("KV/DeleteRange", json!({ "range_end": "o", "deleted": 2 }));
    ok("Maintenance/Snapshot", json!({}));
    ok("Identity/RemoveIdentity", json!({ "name": "ada" }));
    ok("Skein/AddMember", json!({ "name": "n2" }));
    for absent in ["hunter2", "aHVudGVyMg", "skein1_", "Mesh/Status"] {
        assert!(!log.0.contains(absent), "{absent} in\n{}", log.0);
    }
}

#[test]
fn denials_are_recorded_on_both_ports() {
    real_timeouts();
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("audit.log");
    let mut mesh = SecureMesh::start_with(1, &[], &["--audit-log", path.to_str().unwrap()]);
    let (token, monitor) = (mesh.token("monitor", &["--uses", "1"]), Login::empty());
    monitor.skein(&["login", &token, "--name", "mon"]).ok();
    assert_ne!(Login::empty().skein(&["login", &token]).code, 0);
    monitor.skein(&words("put a hunter2")).exits(1);
    monitor.skein(&["errors"]).exits(1);
    let node = &mesh.nodes[0];
    Client::of(node, Some(monitor.credentials())).get(9901, "/config_dump?hunter2");
    let anonymous = Client::of(node, None);
    anonymous.post("/v3/kv/range", r#"{"key": "Cv8="}"#);
    anonymous.get(2379, "/metrics");

    let log = Log::after_stopping(&mut mesh, &path);
    let who = |action, target| log.only(action, "denied", target)["who"].take();
    assert_eq!(who("KV/Put", json!({ "key": "a" }))["name"], "mon");
    assert_eq!(
        who("Views/Query", json!({ "view": "errors" }))["role"],
        "monitor"
    );
    assert_eq!(who("GET", json!({ "path": "/config_dump" }))["name"], "mon");
    assert_eq!(who("KV/Range", json!({ "key": r"\x0a\xff" })), json!({}));
    assert_eq!(who("GET", json!({ "port": "client" })), json!({}));
    assert!(log.0.contains(r#""reason":"token-used""#), "{}", log.0);
    assert!(!log.0.contains("hunter2"), "{}", log.0);
}

#[test]
fn etcd_users_are_recorded_without_the_built_in_ca_even_if_the_file_fails_at_first() {
    real_timeouts();
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("missing/audit.log");
    let mut mesh = Mesh::prepare(1).with(&["--audit-log", path.to_str().unwrap()]);
    mesh.nodes[0].start_after("umask 077");
    mesh.wait_formed();
    let node = &mesh.nodes[0];
    until("doctor names the file", || {
        mesh.skein(&["doctor"]).stdout.contains("missing/audit.log")
    });
    assert!(node.metric("skein_audit_write_errors_total") > 0.0);
    for command in [
        "user add root --new-password hunter2",
        "user grant-role root root",
        "user add app --new-password hunter2",
        "auth enable",
    ] {
        mesh.skein(&words(command)).ok();
    }
    let run = |command| skein(&words(&format!("{command} --endpoints {}", node.client())));
    run("put a b --user root:hunter2").ok();
    for command in [
        "get a --user app:hunter3",
        "get a",
        "watch w --user app:hunter2",
        "role add r --user app:hunter2",
    ] {
        assert_ne!(run(command).code, 0, "{command}");
    }
    fs::create_dir(path.parent().unwrap()).unwrap();

    let log = Log::after_stopping(&mut mesh, &path);
    assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o640);
    assert_eq!(log.only("KV/Put", "ok", json!({}))["who"]["user"], "root");
    let who = |action, target| log.only(action, "denied", target)["who"].take();
    assert_eq!(
        who("Auth/Authenticate", json!({ "user": "app" })),
        json!({})
    );
    assert_eq!(who("KV/Range", json!({ "key": "a" })), json!({}));
    assert_eq!(who("Watch/Watch", json!({ "key": "w" }))["user"], "app");
    assert_eq!(who("Auth/RoleAdd", json!({ "role": "r" }))["user"], "app");
    assert!(!log.0.contains("hunter"), "{}", log.0);
}
