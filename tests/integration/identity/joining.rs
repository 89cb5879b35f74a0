//! `skein init`, `skein join` and `skein token`.

use std::net::TcpListener;

use mesh_identity::{CredentialsDir, Token};
use serde_json::Value;

use crate::harness::{Mesh, Node, SecureMesh, real_timeouts, until};

/// Runs a `join` that must fail with one line, without leaving a data directory.
#[track_caller]
fn assert_fails(node: &Node, code: i32, expected: &str) {
    let result = node.run_to_exit().exits(code);
    let line = &result.stderr;
    assert!(line.contains(expected), "no `{expected}` in: {line}");
    assert_eq!(line.lines().count(), 1, "{line}");
    assert_eq!(result.stdout, "");
    assert!(!node.data.exists(), "it left {}", node.data.display());
}

fn edited(token: &str, edit: impl FnOnce(&mut Token)) -> String {
    let mut token: Token = token.parse().unwrap();
    edit(&mut token);
    token.encode()
}

/// The entry of `token` in `skein token list`.
fn listed(mesh: &SecureMesh, token: &str) -> Value {
    let id = token.parse::<Token>().unwrap().id.to_string();
    let list = mesh.skein(&["token", "list", "-o", "json"]).ok();
    assert!(!list.stdout.contains(token));
    let list = list.json();
    let mut tokens = list["tokens"].as_array().unwrap().iter();
    tokens.find(|entry| entry["id"] == *id).unwrap().clone()
}

#[test]
fn every_failure_to_join_is_one_line_and_leaves_nothing_behind() {
    let mut mesh = SecureMesh::start(1);
    let expired = mesh.token("server", &["--ttl", "1s"]);
    let revoked = mesh.token("server", &[]);
    mesh.skein(&["token", "revoke", &revoked]).ok();
    let admin = mesh.token("admin", &[]);
    let token = mesh.token("server", &[]);
    let foreign = edited(&token, |token| token.root.0[0] ^= 1);
    let forged = edited(&token, |token| token.secret.0[0] ^= 1);
    until("the token expires", || {
        listed(&mesh, &expired)["state"] == "expired"
    });
    for (bad, code, expected) in [
        (&token[..token.len() - 9], 2, "truncated"),
        ("hello", 2, "skein1_"),
        (&admin, 2, "skein login"),
        (&expired, 3, "expired"),
        (&revoked, 3, "revoked"),
        (&foreign, 3, "another mesh"),
        (&forged, 3, "token"),
    ] {
        assert_fails(&mesh.prepare_join(bad), code, expected);
    }

    let vacant = mesh.subnet.ip(200);
    let elsewhere = edited(&token, |token| {
        token.servers = vec![format!("{vacant}:2379").parse().unwrap()];
    });
    let node = mesh.prepare_join(&elsewhere).with(&["--timeout", "300ms"]);
    assert_fails(&node, 1, &format!("{vacant}:2379"));

    let unreachable = ["--advertise-peer-addr", &format!("{vacant}:2380")];
    assert_fails(
        &mesh.prepare_join(&token).with(&unreachable),
        1,
        "peer port",
    );
    assert_fails(&mesh.prepare_join(&token).set("--name", "n1"), 3, "n1");

    let node = mesh.prepare_join(&token);
    let taken = TcpListener::bind(node.address(9901)).unwrap();
    assert_fails(&node, 1, "--admin-addr");
    drop(taken);

    let identities = mesh.skein(&["identity", "list", "-o", "json"]).ok().json();
    assert_eq!(identities["identities"].as_array().unwrap().len(), 1);
    assert_eq!(listed(&mesh, &admin)["used"], 0);
    mesh.add(node);
    assert_eq!(listed(&mesh, &token)["state"], "used");
    assert_fails(&mesh.prepare_join(&token), 3, "used");
}

#[test]
fn a_node_that_is_set_up_restarts_with_its_name_and_address_and_without_a_token() {
    real_timeouts();
    let mut mesh = SecureMesh::start(1);
    let file = mesh.dir.path().join("token");
    std::fs::write(&file, format!("{}\n", mesh.init_token())).unwrap();
    let mut node = mesh.prepare_join("");
    node.set_subcommand(&["join", "--token-file", file.to_str().unwrap()]);
    mesh.add(node);
    std::fs::remove_file(&file).unwrap();
    mesh.skein(&["put", "greeting", "hello"]).ok();

    for node in &mut mesh.nodes {
        node.kill();
        node.unset("--name");
        node.unset("--advertise");
        node.start();
    }
    mesh.wait_formed();
    assert!(mesh.nodes[0].status_of("n2").is_some());
    let read = mesh.nodes[1].skein(&["get", "greeting"]).ok();
    assert!(read.stdout.contains("hello"), "{}", read.stdout);
    let printed = mesh.nodes[0].access_log();
    assert_eq!(printed.matches("skein1_").count(), 1, "{printed}");
    assert!(!mesh.nodes[0].log().contains("skein1_"));

    let mut node = mesh.nodes.remove(1);
    node.kill();
    node.set_subcommand(&["node"]);
    let renamed = node.with(&["--name", "other"]).run_to_exit().exits(2);
    assert!(renamed.stderr.contains("`n2`"), "{}", renamed.stderr);
}

#[test]
fn a_join_that_ended_before_it_saved_its_credentials_resumes_with_the_used_token() {
    real_timeouts();
    let mut mesh = SecureMesh::start(1);
    let index = mesh.add_agent(&[]);
    let mut node = mesh.nodes.remove(index);
    node.kill();
    let identities = mesh.skein(&["identity", "list", "-o", "json"]).ok().json();

    // Only the key is written before the request.
    let key_file = node.credentials().join("key.pem");
    let key = std::fs::read(&key_file).unwrap();
    std::fs::remove_dir_all(&node.data).unwrap();
    std::fs::create_dir_all(node.credentials()).unwrap();
    std::fs::write(&key_file, key).unwrap();
    node.start();
    until("the node is ready", || {
        node.is_agent() && node.admin("/ready").is_some_and(|page| page.status == 200)
    });
    let after = mesh.skein(&["identity", "list", "-o", "json"]).ok().json();
    assert_eq!(after, identities);
}

#[test]
fn init_and_join_refuse_the_data_directory_of_a_mesh_without_the_built_in_ca() {
    real_timeouts();
    let mut mesh = Mesh::start(1);
    let node = &mut mesh.nodes[0];
    node.skein(&["put", "kept", "yes"]).ok();
    node.stop();
    for subcommand in ["init", "join"] {
        node.set_subcommand(&[subcommand]);
        let refused = node.run_to_exit().exits(3);
        assert!(refused.stderr.contains("skein node"), "{}", refused.stderr);
        assert!(!node.credentials().exists());
    }
}

#[test]
fn a_mesh_grows_to_three_servers_and_an_agent() {
    let mut mesh = SecureMesh::start(1);
    each_node_reports_its_mesh_and_what_that_survives(&mut mesh);
    a_token_does_not_stay_in_the_process_list(&mesh.nodes[3]);
    a_server_cannot_join_with_the_address_of_another_one(&mut mesh);
}

/// Adds two servers and an agent to a mesh of one.
fn each_node_reports_its_mesh_and_what_that_survives(mesh: &mut SecureMesh) {
    let id = mesh.nodes[0].status().unwrap()["mesh_id"].clone();
    let id = id.as_str().unwrap();
    let founded = format!("Founded mesh {id} on {}.", mesh.nodes[0].address(0).ip());
    let flag = format!(" --data-dir {}\n", mesh.nodes[0].data.display());
    let printed = mesh.nodes[0].access_log();
    assert!(
        printed.contains(&founded) && printed.contains(&flag),
        "{printed}"
    );

    let joined = format!("Joined mesh {id}");
    for expected in [
        [
            "as a server. It has 2 servers: n1, n2.",
            "Both must keep running",
        ],
        [
            "as a server. It has 3 servers",
            "survives the loss of 1 of them.",
        ],
        ["as an agent. It has 3 servers", "survives the loss of 1"],
    ] {
        let index = if mesh.nodes.len() < 3 {
            mesh.add_server()
        } else {
            mesh.add_agent(&[])
        };
        let node = &mesh.nodes[index];
        until("the node reports its mesh", || node.has_logged(&[&joined]));
        assert!(node.has_logged(&expected), "{}", node.log());
        assert_eq!(node.access_log(), "");
    }
}

#[test]
fn without_a_terminal_only_a_token_that_the_mesh_never_issued_raises_a_problem() {
    real_timeouts();
    let mut mesh = SecureMesh::start(1);
    let token = mesh.token("agent", &[]);
    let node = mesh.prepare_join(&token);
    let index = mesh.add(node);
    let wait_for_problem = |mesh: &SecureMesh, is_expected: bool| {
        until("doctor judges the token", || {
            let found = mesh.skein(&["doctor", "-o", "json"]).stdout;
            found.contains("join token") == is_expected
                && (is_expected || found.contains("2 of 2 are up"))
        });
    };
    let unknown = edited(&token, |token| token.root.0[0] ^= 1);
    mesh.nodes[index].stop();
    mesh.nodes[index].set_subcommand(&["join", &unknown]);
    mesh.nodes[index].start();
    wait_for_problem(&mesh, true);
    assert!(mesh.nodes[index].has_logged(&["WARN", "join token", "`mv "]));

    // As if the node had joined with that token, and its root had left the CA's history since.
    mesh.nodes[index].stop();
    let directory = CredentialsDir::new(mesh.nodes[index].credentials());
    let mut credentials = directory.load().unwrap().unwrap();
    let root = |token: &str| Some(token.parse::<Token>().unwrap().root);
    assert_eq!(credentials.profile.token_root, root(&token));
    credentials.profile.token_root = root(&unknown);
    directory.save(&credentials).unwrap();
    mesh.nodes[index].start();
    wait_for_problem(&mesh, false);
}

fn a_server_cannot_join_with_the_address_of_another_one(mesh: &mut SecureMesh) {
    let token = mesh.token("server", &[]);
    let copied = mesh.nodes[1].address(2380).to_string();
    let node = mesh
        .prepare_join(&token)
        .with(&["--advertise-peer-addr", &copied]);
    assert_fails(&node, 1, &format!("another machine at {copied}"));
    assert_eq!(listed(mesh, &token)["used"], 0);
}

/// `node` was started with a token as an argument.
fn a_token_does_not_stay_in_the_process_list(node: &Node) {
    let arguments = std::fs::read(format!("/proc/{}/cmdline", node.pid())).unwrap();
    let arguments = String::from_utf8(arguments).unwrap();
    assert!(arguments.contains("join") && !arguments.contains("skein1_"));
}

#[test]
fn init_on_a_server_that_lost_its_directory_names_the_mesh_and_a_way_back() {
    real_timeouts();
    let mut mesh = SecureMesh::start(3);
    mesh.skein(&["put", "kept", "yes"]).ok();
    let [lost, second, third] = &mut mesh.nodes[..] else {
        panic!("three nodes");
    };
    lost.kill();
    std::fs::remove_dir_all(&lost.data).unwrap();
    // On a loaded machine, one of the servers may be late.
    until("`init` names both servers", || {
        let refused = lost.run_to_exit().exits(3).stderr;
        assert!(refused.contains("`skein member remove n1`"), "{refused}");
        refused.contains(&format!("from {}, {};", second.ip, third.ip))
    });
    assert!(!lost.data.exists());

    until("the lost server is removed", || {
        second.skein(&["member", "remove", "n1"]).code == 0
    });
    let token = second.skein(&["token", "create", "--role", "server"]).ok();
    lost.set_subcommand(&["join", token.stdout.trim()]);
    lost.start();
    until("it has the mesh's data", || {
        lost.skein(&["get", "kept"]).stdout == "yes\n"
    });
}
