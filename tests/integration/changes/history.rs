//! The config history: versions from every client, rollbacks, owners and pruning.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::harness::{Authority, CommandOutput, Mesh, Node, SecureMesh, request, skein, until};

fn cluster(name: &str, port: u16) -> String {
    format!("---\n{{kind: Cluster, name: {name}, endpoints: ['127.0.0.1:{port}']}}\n")
}

fn key(name: &str) -> String {
    format!("/skein/config/default/Cluster/{name}")
}

/// The versions, oldest first.
fn versions(mesh: &Mesh) -> Vec<Value> {
    let history = mesh.skein(&["config", "history", "-o", "json"]).ok().json();
    let newest_first = history["versions"].as_array().expect("a list").iter();
    newest_first.rev().cloned().collect()
}

/// Each version as `NUMBER ORIGIN ACTION:NAME…`.
fn summary(mesh: &Mesh) -> Vec<String> {
    let text = |value: &Value| value.as_str().expect("a string").to_owned();
    let line = |version: &Value| {
        let resources = version["resources"].as_array().expect("a list").iter();
        let changes = resources.map(|it| format!(" {}:{}", text(&it["action"]), text(&it["name"])));
        let changes: String = changes.collect();
        format!(
            "{} {}{changes}",
            version["version"],
            text(&version["origin"])
        )
    };
    versions(mesh).iter().map(line).collect()
}

fn stored_config(mesh: &Mesh) -> String {
    mesh.skein(&["get", "--prefix", "/skein/config/"]).stdout
}

/// Calls a method of etcd's KV service through the JSON gateway.
fn post(node: &Node, method: &str, body: &Value) -> Value {
    let body = body.to_string();
    let head = format!("POST /v3/kv/{method} HTTP/1.1\r\nhost: skein\r\nconnection: close");
    let text = format!("{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len());
    let response = request(node.address(2379), &text).expect("a response");
    assert_eq!(response.status, 200, "{}", response.body);
    serde_json::from_str(&response.body).expect("JSON")
}

#[track_caller]
fn assert_fails(output: CommandOutput, text: &str) {
    assert!(
        output.code != 0 && output.stderr.contains(text),
        "exit code {}: {}",
        output.code,
        output.stderr
    );
}

#[test]
fn every_client_makes_versions_that_outlive_deletes_compaction_and_a_restore() {
    let mesh = Mesh::start(3);
    let follower = &mesh.nodes[(mesh.leader() + 1) % 3];
    mesh.try_apply(&cluster("a", 1), &["-m", "the first"]).ok();
    for _ in 0..2 {
        let put = ["put", &key("a"), "endpoints: ['127.0.0.1:2']"];
        follower.skein(&put).ok();
    }
    let put = |name| {
        let value = STANDARD.encode("endpoints: ['127.0.0.1:3']");
        json!([{"request_put": {"key": STANDARD.encode(key(name)), "value": value}}])
    };
    let is_missing = json!([{"key": STANDARD.encode(key("a")), "target": "VERSION", "version": 0}]);
    let txn = json!({"compare": is_missing, "success": put("x"), "failure": put("b")});
    let response = post(follower, "txn", &txn);
    assert_eq!(response["responses"].as_array().map(Vec::len), Some(1));

    // Reads, compares and watches of all keys do not see the history.
    let all = json!({"key": "AA==", "range_end": "AA=="});
    assert_eq!(post(follower, "range", &all)["count"], "2");
    let all_differ = json!([{
        "key": "AA==", "range_end": "AA==", "target": "VALUE", "result": "NOT_EQUAL", "value": "",
    }]);
    let write = json!([{"request_put": {"key": STANDARD.encode("z")}}]);
    let txn = json!({"compare": all_differ, "success": write});
    assert_eq!(post(follower, "txn", &txn)["succeeded"], true);
    let watch = ["watch", "", "--prefix", "--rev", "1", "--limit", "5"];
    let events = follower.skein(&watch).ok().stdout;
    assert!(
        events.contains(&key("b")) && !events.contains("/internal/"),
        "{events}"
    );

    let before_delete = stored_config(&mesh);
    let deleted = follower.skein(&["del", "--prefix", "/skein/", "-o", "json"]);
    let deleted = deleted.ok().json();
    assert_eq!(deleted["deleted"], 2);
    post(
        follower,
        "compaction",
        &json!({"revision": deleted["revision"]}),
    );
    follower.skein(&["config", "rollback"]).ok();
    assert_eq!(stored_config(&mesh), before_delete);
    let expected = [
        "1 write created:a",
        "2 write changed:a",
        "4 write created:b",
        "5 write deleted:a deleted:b",
        "6 rollback created:a created:b",
    ];
    assert_eq!(summary(&mesh), expected);
    let first = &versions(&mesh)[0];
    assert_eq!(first["message"], "the first");
    assert_eq!(first["author_verified"], false);
    let diff = mesh.skein(&["config", "diff", "1", "4"]).ok().stdout;
    for port in 1..=3 {
        assert!(diff.contains(&format!("127.0.0.1:{port}")), "{diff}");
    }
    assert_fails(mesh.skein(&["config", "show", "3"]), "is not a version");
    assert_fails(mesh.skein(&["config", "rollback", "7"]), "does not exist");

    let mut restored = Mesh::prepare(1);
    let file = restored.dir.path().join("backup.skein");
    let file = file.to_str().expect("UTF-8");
    mesh.skein(&["snapshot", "save", file]).ok();
    drop(mesh);
    let data = restored.nodes[0].data.to_str().expect("UTF-8");
    skein(&["snapshot", "restore", file, "--data-dir", data]).ok();
    restored.nodes[0].start();
    restored.wait_formed();
    restored.skein(&["config", "rollback", "1"]).ok();
    assert_eq!(summary(&restored)[5], "7 rollback changed:a deleted:b");
    assert!(stored_config(&restored).contains("127.0.0.1:1"));
}

#[test]
fn a_replaced_secret_can_be_restored_after_its_data_key_is_purged() {
    let mesh = SecureMesh::start(1);
    let authority = Authority::new(mesh.dir.path(), "ca");
    let [old, new] = ["old", "new"].map(|name| authority.issue(name, &[]).secret("shop"));
    mesh.apply(&old);
    mesh.apply(&new);
    let key_file = || std::fs::read_to_string(mesh.nodes[0].data.join("data-keys")).expect("read");
    let retired = key_file().lines().last().expect("a key").to_owned();
    mesh.skein(&["secret", "rotate-key"]).ok();

    let (admin, viewer) = (mesh.login("admin"), mesh.login("viewer"));
    for read in [
        &["show", "3"][..],
        &["show", "2", "--full"],
        &["diff", "0", "3"],
    ] {
        let shown = viewer.skein(&[&["config"], read, &["-o", "json"]].concat());
        let shown = shown.ok().stdout;
        assert!(shown.contains("BEGIN CERTIFICATE"), "{shown}");
        assert!(!shown.contains("sealed:") && !shown.contains("PRIVATE KEY"));
    }
    assert_fails(viewer.skein(&["config", "rollback"]), "permission denied");
    until("the old key is purged", || !key_file().contains(&retired));

    // Admission opens the restored key to compare it with the certificate.
    admin.skein(&["config", "rollback"]).ok();
    let expected = [
        "1 write created:all-keys",
        "2 write created:shop",
        "3 write changed:shop",
        "5 rollback changed:shop",
    ];
    assert_eq!(summary(&mesh), expected);
    assert!(mesh.try_apply(&old, &[]).ok().stdout.contains("unchanged"));
    let versions = versions(&mesh);
    assert_eq!(versions[1]["author"], mesh.nodes[0].name.as_str());
    assert_ne!(versions[3]["author"], versions[1]["author"]);
    assert_eq!(versions[3]["author_verified"], true);
}

#[test]
fn pruning_follows_owners_and_all_now_undoes_an_unconfirmed_change() {
    let mesh = Mesh::start(1);
    let git = ["--owner", "git", "--prune"];
    mesh.try_apply(&(cluster("a", 1) + &cluster("b", 1)), &git)
        .ok();
    mesh.try_apply(&cluster("c", 1), &["--owner", "ops"]).ok();
    // Without --owner, `b` keeps the one that it has.
    mesh.apply(&(cluster("b", 2) + &cluster("d", 1)));
    assert_fails(mesh.try_apply(&cluster("c", 1), &git), "belongs to `ops`");
    let take_over = [&git[..], &["--take-over"]].concat();
    let files = cluster("a", 1) + &cluster("c", 1);
    mesh.try_apply(&files, &take_over).ok();

    let unconfirmed = ["--confirm-within", "10m"];
    mesh.try_apply(&cluster("d", 2), &unconfirmed).ok();
    assert_fails(mesh.try_apply(&cluster("e", 1), &[]), "version 5");
    assert_fails(mesh.skein(&["config", "rollback", "5"]), "version 5");
    mesh.try_apply(&cluster("e", 1), &["--all-now"]).ok();
    assert!(!stored_config(&mesh).contains("127.0.0.1:2"));
    let rollback = mesh.skein(&["config", "rollback"]);
    assert_fails(rollback, "version 5 was already undone in version 6");
    mesh.try_apply(&cluster("d", 3), &unconfirmed).ok();
    mesh.try_apply(&cluster("d", 3), &["--all-now"]).ok();
    mesh.skein(&["config", "rollback"]).ok();
    let expected = [
        "3 write changed:b created:d",
        "4 write deleted:b changed:c",
        "5 write changed:d",
        "6 all_now changed:d created:e",
        "7 write changed:d",
        "8 all_now",
        "9 rollback changed:d",
    ];
    assert_eq!(summary(&mesh)[2..], expected);

    // The log warns only where the flag overrides something.
    mesh.try_apply(&cluster("f", 1), &["--all-now"]).ok();
    let log = mesh.nodes[0].log();
    assert_eq!(log.matches("to all nodes at once").count(), 2, "{log}");

    assert!(stored_config(&mesh).contains("\"owner\""));
    mesh.try_apply(&files, &["--take-over"]).ok();
    assert!(!stored_config(&mesh).contains("\"owner\""));
}

#[test]
fn a_user_needs_no_new_permission_and_a_full_store_can_be_rolled_back() {
    let mut mesh = Mesh::prepare(1).with(&["--quota", "1MiB"]);
    mesh.nodes[0].start();
    mesh.wait_formed();
    let own_key = key("a");
    for command in [
        &["user", "add", "root", "--new-password", "r00t"][..],
        &["user", "grant-role", "root", "root"],
        &["user", "add", "ann", "--new-password", "s3cret"],
        &["role", "add", "shop"],
        &["role", "grant-permission", "shop", "readwrite", &own_key],
        &["user", "grant-role", "ann", "shop"],
        &["auth", "enable"],
    ] {
        mesh.skein(command).ok();
    }
    let (as_ann, as_root) = (["--user", "ann:s3cret"], ["--user", "root:r00t"]);
    let ann = |arguments: &[&str]| mesh.skein(&[arguments, &as_ann].concat());
    let root = |arguments: &[&str]| mesh.skein(&[arguments, &as_root].concat());
    mesh.try_apply(&cluster("a", 1), &as_ann).ok();
    let change = |option| mesh.try_apply(&cluster("a", 2), &[&[option][..], &as_ann].concat());
    assert_fails(
        change("--all-now"),
        "`readwrite` on the prefix /skein/config/",
    );
    change("--confirm-within=1h").ok();
    ann(&["config", "history"]).ok();
    ann(&["config", "rollback"]).ok();

    let fill = ["put", "big", "-", "--user", "root:r00t"];
    mesh.skein_with_input(&fill, &vec![b'x'; 1 << 20]).ok();
    assert_fails(root(&["put", "small", "1"]), "space exceeded");
    ann(&["del", &own_key]).ok();
    root(&["config", "rollback"]).ok();
    ann(&["get", &own_key]).ok();
    let history = root(&["config", "history", "-o", "json"]).ok().json();
    let authors = [0, 1, 2].map(|index| history["versions"][index]["author"].clone());
    assert_eq!(authors, ["root", "ann", "ann"]);
}

#[test]
fn a_wide_delete_is_refused_and_one_of_the_reserved_keys_names_its_undo() {
    let mesh = Mesh::start(1);
    let clear = || mesh.skein(&["del", "/", "--prefix"]);
    assert_eq!(clear().ok().stderr, "");
    mesh.apply(&cluster("a", 1));
    assert_fails(clear(), "also covers the proxy's config");
    let before = stored_config(&mesh);
    let warning = mesh.skein(&["del", "/skein/", "--prefix"]).ok().stderr;
    assert!(warning.contains("`skein config rollback 1`"), "{warning}");
    mesh.skein(&["config", "rollback", "1"]).ok();
    assert_eq!(stored_config(&mesh), before);
}
