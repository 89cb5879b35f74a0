//! Users and roles through the `skein` commands, etcdctl and the JSON gateway.

mod certificates;
mod lost_password;

use std::io::Write;
use std::process::Stdio;

use serde_json::{Value, json};

use crate::etcd::etcdctl::{etcdctl, is_missing};
use crate::harness::{self, CommandOutput, Lines, Mesh, Node, Response, real_timeouts, until};

const CLUSTER: &str = "kind: Cluster\nname: api\nendpoints: [\"127.0.0.1:9\"]\n";

/// Adds the user `root` and enables authentication.
fn enable(mesh: &Mesh) {
    mesh.skein(&["user", "add", "root", "--new-password", "r00t"])
        .ok();
    mesh.skein(&["user", "grant-role", "root", "root"]).ok();
    mesh.skein(&["auth", "enable"]).ok();
}

fn run_as(mesh: &Mesh, user: &str, arguments: &[&str]) -> CommandOutput {
    mesh.skein(&[arguments, &["--user", user]].concat())
}

fn post(node: &Node, path: &str, token: &str, body: &Value) -> Response {
    let body = body.to_string();
    let request = format!(
        "POST {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\nauthorization: {token}\r\n\
         content-length: {}\r\n\r\n{body}",
        body.len()
    );
    harness::request(node.address(2379), &request).expect("a response")
}

fn json_body(response: &Response) -> Value {
    serde_json::from_str(&response.body)
        .unwrap_or_else(|error| panic!("{error} in {:?}", response.body))
}

#[test]
fn commands_authenticate_and_are_limited_by_roles() {
    let mesh = Mesh::start(3);
    let root = |mesh: &Mesh, arguments: &[&str]| run_as(mesh, "root:r00t", arguments);
    enable(&mesh);
    let anonymous = mesh.skein(&["get", "a"]).exits(1);
    assert!(
        anonymous.stderr.contains("user name is empty") && anonymous.stderr.contains("--user"),
        "{}",
        anonymous.stderr
    );
    let wrong = run_as(&mesh, "root:wrong", &["put", "a", "1"]).exits(1);
    assert!(
        wrong.stderr.contains("authentication failed"),
        "{}",
        wrong.stderr
    );
    mesh.skein(&["status"]).exits(1);
    root(&mesh, &["status"]).ok();

    let file = add_ann(&mesh);
    let users = root(&mesh, &["user", "list", "-o", "json"]).ok().json();
    assert_eq!(users, json!({"users": ["ann", "root"]}));
    let role = root(&mesh, &["role", "get", "shop", "-o", "json"])
        .ok()
        .json();
    assert_eq!(role["permissions"][0]["range_end"], "shop0");
    let status = root(&mesh, &["auth", "status", "-o", "json"]).ok().json();
    assert_eq!(status["enabled"], true);

    let ann = |mesh: &Mesh, arguments: &[&str]| {
        let user = ["--user", "ann", "--password-file", &file];
        mesh.skein(&[arguments, &user].concat())
    };
    ann(&mesh, &["put", "shop/1", "v"]).ok();
    assert_eq!(ann(&mesh, &["get", "shop/1"]).ok().stdout, "v\n");
    // The first line of input is the password and the rest is the value. The password in the
    // environment is ignored.
    let endpoints = mesh.endpoints();
    let both = [
        "put",
        "shop/1",
        "-",
        "--user",
        "ann",
        "--password-file",
        "-",
        "--endpoints",
        &endpoints,
    ];
    let mut putting = harness::command();
    putting.args(both).env("SKEIN_PASSWORD", "another password");
    let mut putting = putting.stdin(Stdio::piped()).spawn().expect("it starts");
    let mut input = putting.stdin.take().expect("a pipe");
    input.write_all(b"s3cret\nw").expect("written");
    drop(input);
    assert!(putting.wait().expect("an end").success());
    assert_eq!(ann(&mesh, &["get", "shop/1"]).ok().stdout, "w\n");
    let denied = ann(&mesh, &["get", "x"]).exits(1);
    assert!(
        denied.stderr.contains("permission denied"),
        "{}",
        denied.stderr
    );
    ann(&mesh, &["watch", "x", "--limit", "1"]).exits(1);
    let own = ann(&mesh, &["user", "get", "ann", "-o", "json"])
        .ok()
        .json();
    assert_eq!(own["roles"], json!(["shop"]));
    ann(&mesh, &["user", "list"]).exits(1);
    ann(&mesh, &["member", "remove", "n3"]).exits(1);
}

/// Adds `ann` with the role `shop`, which may read and write `shop/`. Returns her password file.
fn add_ann(mesh: &Mesh) -> String {
    let file = mesh.dir.path().join("ann.password");
    std::fs::write(&file, "s3cret\n").expect("written");
    let file = file.to_str().expect("UTF-8").to_owned();
    let prefix = ["readwrite", "shop/", "--prefix"];
    for arguments in [
        &["user", "add", "ann", "--new-password-file", &file][..],
        &["role", "add", "shop"],
        &[&["role", "grant-permission", "shop"], &prefix[..]].concat(),
        &["user", "grant-role", "ann", "shop"],
    ] {
        run_as(mesh, "root:r00t", arguments).ok();
    }
    file
}

#[test]
fn config_keys_need_permissions_and_auth_survives_a_leader_failure() {
    real_timeouts();
    let mut mesh = Mesh::start(3);
    enable(&mesh);
    let root = |mesh: &Mesh, arguments: &[&str]| run_as(mesh, "root:r00t", arguments);
    let file = add_ann(&mesh);
    let ann = |mesh: &Mesh, arguments: &[&str]| {
        let user = ["--user", "ann", "--password-file", &file];
        mesh.skein(&[arguments, &user].concat())
    };
    let config = mesh.dir.path().join("api.yaml");
    std::fs::write(&config, CLUSTER).expect("written");
    let config = config.to_str().expect("UTF-8").to_owned();
    ann(&mesh, &["apply", "-f", &config, "--dry-run"]).exits(1);
    ann(&mesh, &["apply", "-f", &config]).exits(1);
    ann(&mesh, &["graph"]).exits(1);
    ann(&mesh, &["explain", "/"]).exits(1);
    ann(&mesh, &["status"]).ok();
    let everything = ["readwrite", "/skein/config/", "--prefix"];
    let grant = [&["role", "grant-permission", "shop"], &everything[..]].concat();
    root(&mesh, &grant).ok();
    ann(&mesh, &["apply", "-f", &config, "--wait"]).ok();
    ann(&mesh, &["graph"]).ok();
    ann(&mesh, &["explain", "/"]).ok();
    ann(&mesh, &["config", "list"]).ok();

    // Users and tokens are replicated.
    let leader = {
        let status = root(&mesh, &["status", "-o", "json"]).ok().json();
        let name = status["leader"].as_str().expect("a leader").to_owned();
        let place = mesh.nodes.iter().position(|node| node.name == name);
        place.expect("one of them")
    };
    mesh.nodes[leader].kill();
    until("writes succeed again", || {
        ann(&mesh, &["put", "shop/1", "w"]).code == 0
    });
    ann(&mesh, &["get", "x"]).exits(1);
    mesh.nodes[leader].start();
    until("the node is back", || {
        let client = mesh.nodes[leader].client();
        let user = ["--user", "root:r00t", "--endpoints", &client];
        harness::skein(&[&["get", "shop/1", "--local"], &user[..]].concat()).stdout == "w\n"
    });
    root(&mesh, &["auth", "disable"]).ok();
    mesh.skein(&["get", "shop/1"]).ok();
}

#[test]
fn users_survive_a_crash_of_all_nodes() {
    real_timeouts();
    let mut mesh = Mesh::start(1);
    enable(&mesh);
    run_as(&mesh, "root:r00t", &["put", "a", "1"]).ok();
    for _ in 0..2 {
        mesh.nodes[0].kill();
        mesh.nodes[0].start();
        until("the node serves again", || {
            run_as(&mesh, "root:r00t", &["get", "a"]).code == 0
        });
        mesh.skein(&["get", "a"]).exits(1);
    }
}

#[test]
fn a_joining_node_rejects_clients_until_it_has_replicated_the_users() {
    real_timeouts();
    let mut mesh = Mesh::start(1);
    enable(&mesh);
    run_as(&mesh, "root:r00t", &["put", "a", "1"]).ok();
    let seed = format!("{}:7946", mesh.nodes[0].ip);
    let key = mesh.dir.path().join("gossip.key");
    let arguments = ["--join", &seed, "--gossip-key-file"];
    let arguments = [&arguments[..], &[key.to_str().expect("UTF-8")]].concat();
    let node = Node::new("n2", mesh.subnet.ip(2).into(), mesh.dir.path());
    mesh.nodes.push(node.with(&arguments));
    // Keep the new node from replicating anything.
    mesh.nodes[0].kill();
    mesh.nodes[1].start();
    until("its store is open", || {
        mesh.nodes[1].log().contains("node started")
    });
    let local = ["get", "a", "--local"];
    let early = mesh.nodes[1].skein(&local).exits(1);
    assert!(
        early.stderr.contains("has not caught up"),
        "{}",
        early.stderr
    );
    mesh.nodes[1].skein(&["status"]).ok();

    mesh.nodes[0].start();
    until("the node has replicated the user root", || {
        let by_root = [&local[..], &["--user", "root:r00t"]].concat();
        mesh.nodes[1].skein(&by_root).stdout == "1\n"
    });
    let anonymous = mesh.nodes[1].skein(&local).exits(1);
    assert!(
        anonymous.stderr.contains("user name is empty"),
        "{}",
        anonymous.stderr
    );
}

#[test]
fn a_watch_ends_when_its_permission_is_revoked() {
    let mesh = Mesh::start(1);
    enable(&mesh);
    let file = add_ann(&mesh);
    let root = |arguments: &[&str]| run_as(&mesh, "root:r00t", arguments).ok();
    let mut watch = harness::skein::command();
    watch.args(["watch", "shop/", "--prefix", "-o", "json"]);
    watch.args(["--user", "ann", "--password-file", &file]);
    watch.args(["--endpoints", &mesh.nodes[0].client()]);
    let mut watch = Lines::spawn(&mut watch);
    // The first event proves that the watch is established.
    until("the watch has an event", || {
        root(&["put", "shop/1", "mine"]);
        watch.has_line()
    });
    root(&["user", "revoke-role", "ann", "shop"]);
    root(&["put", "shop/1", "secret"]);
    let lines = watch.rest();
    assert!(
        lines.iter().all(|line| !line.contains("secret")),
        "{lines:?}"
    );
    assert_eq!(watch.ended().code(), Some(1));
}

#[test]
fn a_restore_with_a_bumped_revision_keeps_the_users() {
    let mesh = Mesh::start(1);
    enable(&mesh);
    add_ann(&mesh);
    run_as(&mesh, "root:r00t", &["put", "shop/1", "v"]).ok();
    let file = mesh.dir.path().join("a.skein");
    let file = file.to_str().expect("UTF-8");
    run_as(&mesh, "root:r00t", &["snapshot", "save", file]).ok();
    let mut later = Mesh::prepare(1);
    let data = later.nodes[0].data.to_str().expect("UTF-8").to_owned();
    let bump = ["--bump-revision", "1000", "--data-dir", &data];
    harness::skein(&[&["snapshot", "restore", file], &bump[..]].concat()).ok();
    later.nodes[0].start();
    until("the node serves traffic", || {
        run_as(&later, "root:r00t", &["get", "shop/1"]).code == 0
    });
    let got = run_as(&later, "ann:s3cret", &["get", "shop/1", "-o", "json"]);
    let revision = got.ok().json()["revision"].as_i64();
    assert!(revision > Some(1000), "{revision:?}");
    run_as(&later, "ann:s3cret", &["get", "x"]).exits(1);
    run_as(&later, "ann:wrong", &["get", "shop/1"]).exits(1);
    later.skein(&["get", "shop/1"]).exits(1);
}

#[test]
fn etcdctl_manages_users_and_authenticates() {
    if is_missing() {
        return;
    }
    let mesh = Mesh::start(3);
    let run = |arguments: &[&str]| etcdctl(&mesh, arguments).ok().stdout;
    assert_eq!(run(&["user", "add", "root:r00t"]), "User root created\n");
    assert_eq!(run(&["role", "add", "shop"]), "Role shop created\n");
    run(&[
        "role",
        "grant-permission",
        "shop",
        "readwrite",
        "shop/",
        "--prefix=true",
    ]);
    run(&["role", "grant-permission", "shop", "read", "a"]);
    let role = run(&["role", "get", "shop"]);
    assert!(
        role.contains("shop/") && role.contains("KV Write"),
        "{role}"
    );
    run(&["user", "add", "ann:s3cret"]);
    run(&["user", "grant-role", "ann", "shop"]);
    // etcdctl creates and grants the role root if necessary.
    assert_eq!(run(&["auth", "enable"]), "Authentication Enabled\n");

    let run_as =
        |user: &str, arguments: &[&str]| etcdctl(&mesh, &[arguments, &["--user", user]].concat());
    let refused = etcdctl(&mesh, &["get", "a"]).exits(1);
    assert!(
        refused.stderr.contains("etcdserver: user name is empty"),
        "{}",
        refused.stderr
    );
    let wrong = run_as("ann:wrong", &["get", "a"]);
    assert_ne!(wrong.code, 0, "etcdctl uses its own exit codes for this");
    let text = "etcdserver: authentication failed, invalid user ID or password";
    assert!(wrong.stderr.contains(text), "{}", wrong.stderr);
    run_as("ann:s3cret", &["put", "shop/1", "v"]).ok();
    run_as("ann:s3cret", &["get", "a"]).ok();
    let denied = run_as("ann:s3cret", &["put", "a", "v"]).exits(1);
    assert!(
        denied.stderr.contains("etcdserver: permission denied"),
        "{}",
        denied.stderr
    );
    run_as("ann:s3cret", &["get", "shop/", "--from-key"]).exits(1);
    run_as("ann:s3cret", &["user", "list"]).exits(1);
    run_as("ann:s3cret", &["member", "list"]).ok();
    run_as("ann:s3cret", &["endpoint", "health"]).ok();
}

#[test]
fn etcdctl_lists_and_deletes_users_and_roles() {
    if is_missing() {
        return;
    }
    let mesh = Mesh::start(1);
    enable(&mesh);
    add_ann(&mesh);
    let run_as =
        |user: &str, arguments: &[&str]| etcdctl(&mesh, &[arguments, &["--user", user]].concat());
    run_as("ann:s3cret", &["get", "shop/1"]).ok();
    let users = run_as("root:r00t", &["user", "list"]).ok().stdout;
    assert_eq!(users, "ann\nroot\n");
    let user = run_as("root:r00t", &["user", "get", "ann", "--detail"])
        .ok()
        .stdout;
    assert!(user.contains("Role shop"), "{user}");
    run_as("root:r00t", &["user", "delete", "root"]).exits(1);
    run_as("root:r00t", &["user", "revoke-role", "ann", "shop"]).ok();
    run_as("ann:s3cret", &["get", "shop/1"]).exits(1);
    run_as("root:r00t", &["role", "delete", "shop"]).ok();
    run_as("root:r00t", &["user", "delete", "ann"]).ok();
    assert_ne!(run_as("ann:s3cret", &["get", "a"]).code, 0);
    assert_eq!(
        run_as("root:r00t", &["auth", "disable"]).ok().stdout,
        "Authentication Disabled\n"
    );
    etcdctl(&mesh, &["get", "shop/1"]).ok();
}

#[test]
fn json_gateway_calls_authenticate_with_a_token() {
    let mesh = Mesh::start(1);
    enable(&mesh);
    let node = &mesh.nodes[0];
    let name = json!({"name": "root", "password": "r00t"});
    let signed_in = post(node, "/v3/auth/authenticate", "", &name);
    let token = json_body(&signed_in)["token"]
        .as_str()
        .expect("a token")
        .to_owned();
    let put = json!({"key": "Zm9v", "value": "YmFy"});
    for token in [token.clone(), format!("Bearer {token}")] {
        assert_eq!(post(node, "/v3/kv/put", &token, &put).status, 200);
    }
    let users = json_body(&post(node, "/v3/auth/user/list", &token, &json!({})));
    assert_eq!(users["users"], json!(["root"]));
    let status = json_body(&post(node, "/v3/auth/status", &token, &json!({})));
    assert_eq!(status["enabled"], true);
    let refused = post(node, "/v3/kv/put", "abc.7", &put);
    assert_eq!(refused.status, 401, "{}", refused.body);
    assert_eq!(
        json_body(&refused)["message"],
        "etcdserver: invalid auth token"
    );
    let watch = json!({"create_request": {"key": "Zm9v"}});
    let refused = post(node, "/v3/watch", "abc.7", &watch);
    assert_eq!(refused.status, 401, "{}", refused.body);
}

#[test]
fn control_characters_in_user_and_role_names_stay_text() {
    const NAME: &str = "a\x1b[2J\nroot";
    const SHOWN: &str = r"a\x1b[2J\nroot";
    let mesh = Mesh::start(1);
    let run = |arguments: &[&str]| mesh.skein(arguments).ok().stdout;
    let added = run(&["user", "add", NAME, "--no-password"]);
    assert_eq!(added, format!("user {SHOWN}: added\n"));
    run(&["role", "add", NAME]);
    run(&["user", "grant-role", NAME, NAME]);
    for kind in ["user", "role"] {
        assert_eq!(run(&[kind, "list"]), format!("{SHOWN}\n"));
    }
    let user = run(&["user", "get", NAME]);
    assert_eq!(user, format!("user {SHOWN}, roles: {SHOWN}\n"));
}
