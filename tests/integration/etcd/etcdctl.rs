//! A real etcdctl against real nodes.
//!
//! Requires etcdctl 3.4 or newer in PATH. Without it, these tests are skipped, or fail if
//! `CI=true`.

use std::io::Write;
use std::process::{Command, Stdio};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::harness::{
    CommandOutput, Lines, Mesh, Node, Upstream, get, real_timeouts, until, until_some,
};

const LISTENER: &str =
    r#"{"schema":1,"kind":"Listener","name":"edge","bind":":8080","protocol":"http"}"#;
const HOST: &str =
    r#"{"schema":1,"kind":"VirtualHost","name":"all","domains":["*"],"routes":[{"to":"web"}]}"#;

/// Whether etcdctl is not installed. With `CI=true`, that fails the test.
pub(crate) fn is_missing() -> bool {
    let reason = "etcdctl is not in PATH (Debian: etcd-client)";
    testkit::cannot_run(Command::new("etcdctl").arg("version"), reason)
}

fn command(mesh: &Mesh, arguments: &[&str]) -> Command {
    let mut command = Command::new("etcdctl");
    for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("ETCDCTL_")) {
        command.env_remove(name);
    }
    command.env("ETCDCTL_API", "3").args(arguments);
    // The dial timeout also covers password verification.
    command.args(["--dial-timeout", "20s", "--command-timeout", "20s"]);
    command.args(["--endpoints", &mesh.endpoints()]);
    command
}

pub(crate) fn etcdctl(mesh: &Mesh, arguments: &[&str]) -> CommandOutput {
    let mut command = command(mesh, arguments);
    command.stdin(Stdio::null());
    command.output().expect("etcdctl runs").into()
}

/// Runs `etcdctl txn` with the compares, the success branch and the failure branch.
fn txn(mesh: &Mesh, parts: [&str; 3], arguments: &[&str]) -> CommandOutput {
    let mut command = command(mesh, &[&["txn"], arguments].concat());
    let pipes = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = pipes.spawn().expect("etcdctl runs");
    let mut stdin = child.stdin.take().expect("piped");
    for part in parts {
        // An empty line ends each part.
        let lines = part.lines().chain([""]);
        lines.for_each(|line| writeln!(stdin, "{line}").expect("written"));
    }
    drop(stdin);
    child.wait_with_output().expect("it exits").into()
}

/// The lines of standard output.
fn lines(result: &CommandOutput) -> Vec<&str> {
    result.stdout.lines().collect()
}

fn text(value: &Value) -> String {
    let bytes = STANDARD.decode(value.as_str().expect("base64"));
    String::from_utf8(bytes.expect("base64")).expect("UTF-8")
}

#[test]
fn three_nodes_serve_keys_leases_config_and_a_new_member() {
    if is_missing() {
        return;
    }
    let mesh = Mesh::start(3);
    puts_gets_and_deletes(&mesh);
    grants_renews_inspects_and_revokes_leases(&mesh);
    invalid_config_is_refused_in_a_put_and_in_either_branch_of_a_txn(&mesh);
    valid_config_is_applied_and_referenced_resources_cannot_be_deleted(&mesh);
    adds_promotes_and_updates_a_member(&mesh);
}

/// Needs a new store, because it checks revisions.
fn puts_gets_and_deletes(mesh: &Mesh) {
    let run = |arguments: &[&str]| etcdctl(mesh, arguments).ok();
    assert_eq!(run(&["put", "a/1", "one"]).stdout, "OK\n");
    run(&["put", "a/2", "two"]);
    run(&["put", "b", "x"]);
    assert_eq!(lines(&run(&["get", "a/1"])), ["a/1", "one"]);
    let prefix = run(&["get", "a/", "--prefix", "--order", "DESCEND"]);
    assert_eq!(lines(&prefix), ["a/2", "two", "a/1", "one"]);
    assert_eq!(lines(&run(&["get", "a/1", "b", "--keys-only"]))[0], "a/1");
    let replaced = run(&["put", "a/1", "eins", "--prev-kv"]);
    assert_eq!(lines(&replaced), ["OK", "a/1", "one"]);
    let past = run(&["get", "a/1", "--rev", "4"]);
    assert_eq!(lines(&past), ["a/1", "one"]);

    let got = run(&["get", "a/", "--prefix", "--limit", "1", "-w", "json"]).json();
    assert_eq!((&got["count"], &got["more"]), (&json!(2), &json!(true)));
    let row = &got["kvs"][0];
    assert_eq!(
        (text(&row["key"]), text(&row["value"])),
        ("a/1".into(), "eins".into())
    );
    let numbers = ["create_revision", "mod_revision", "version"].map(|field| row[field].as_i64());
    assert_eq!(numbers, [Some(2), Some(5), Some(2)]);
    assert_eq!(got["header"]["revision"], 5);

    let deleted = run(&["del", "a/", "--prefix", "--prev-kv"]);
    assert_eq!(lines(&deleted), ["2", "a/1", "eins", "a/2", "two"]);
    let none = run(&["del", "a/1", "-w", "json"]).json();
    assert_eq!(none["header"]["revision"], 6, "nothing was deleted: {none}");
    assert_eq!(run(&["get", "a/", "--prefix"]).stdout, "");
    let empty = etcdctl(mesh, &["put", "", "x"]).exits(1);
    assert!(
        empty.stderr.contains("etcdserver: key is not provided"),
        "{}",
        empty.stderr
    );
}

#[test]
fn transactions_take_the_matching_branch() {
    if is_missing() {
        return;
    }
    let mesh = Mesh::start(1);
    let both = ["put a new\nget a", "put b else\nget b"];
    let first = txn(&mesh, [r#"version("a") = "0""#, both[0], both[1]], &[]).ok();
    assert_eq!(lines(&first), ["SUCCESS", "", "OK", "", "a", "new"]);
    let second = txn(&mesh, [r#"value("a") = "old""#, both[0], both[1]], &[]).ok();
    assert_eq!(lines(&second), ["FAILURE", "", "OK", "", "b", "else"]);
    let json = txn(&mesh, [r#"mod("a") > "1""#, "del a", ""], &["-w", "json"]).ok();
    let json = json.json();
    assert_eq!(json["succeeded"], true);
    assert_eq!(json["header"]["revision"], 4);
    let twice = txn(&mesh, ["", "put c 1\nput c 2", ""], &[]).exits(1);
    assert!(
        twice
            .stderr
            .contains("etcdserver: duplicate key given in txn request"),
        "{}",
        twice.stderr
    );
    let nothing = etcdctl(&mesh, &["get", "c", "-w", "json"]).ok().json();
    assert_eq!(nothing["header"]["revision"], 4, "{nothing}");
}

#[test]
fn compacted_revisions_return_errors() {
    if is_missing() {
        return;
    }
    let mesh = Mesh::start(1);
    for value in ["1", "2", "3"] {
        etcdctl(&mesh, &["put", "a", value]).ok();
    }
    let compacted = etcdctl(&mesh, &["compaction", "3"]).ok();
    assert_eq!(compacted.stdout, "compacted revision 3\n");
    let past = etcdctl(&mesh, &["get", "a", "--rev", "2"]).exits(1);
    let error = "etcdserver: mvcc: required revision has been compacted";
    assert!(past.stderr.contains(error), "{}", past.stderr);
    let again = etcdctl(&mesh, &["compaction", "2"]).exits(1);
    assert!(again.stderr.contains(error), "{}", again.stderr);
    let ahead = etcdctl(&mesh, &["compaction", "99"]).exits(1);
    let error = "etcdserver: mvcc: required revision is a future revision";
    assert!(ahead.stderr.contains(error), "{}", ahead.stderr);
    let watch = etcdctl(&mesh, &["watch", "a", "--rev", "1"]);
    let message = format!("{}{}", watch.stdout, watch.stderr);
    assert!(
        message.contains("compacted"),
        "exit {}: {message}",
        watch.code
    );
    assert_eq!(lines(&etcdctl(&mesh, &["get", "a"]).ok()), ["a", "3"]);
}

#[test]
fn watches_replay_history_and_survive_a_node_failure() {
    real_timeouts();
    if is_missing() {
        return;
    }
    let mut mesh = Mesh::start(3);
    let put = |mesh: &Mesh, key: &str, value: &str| etcdctl(mesh, &["put", key, value]).ok();
    put(&mesh, "a/1", "one");
    put(&mesh, "a/1", "eins");
    put(&mesh, "b", "x");
    etcdctl(&mesh, &["del", "a/1"]).ok();
    let watch = |arguments: &[&str]| {
        let arguments = [&["watch", "a/", "--prefix"], arguments].concat();
        Lines::spawn(command(&mesh, &arguments).stdin(Stdio::null()))
    };
    let past = watch(&["--rev", "2", "--prev-kv"]);
    assert_eq!(past.take(3), ["PUT", "a/1", "one"]);
    assert_eq!(past.take(5), ["PUT", "a/1", "one", "a/1", "eins"]);
    assert_eq!(past.take(5), ["DELETE", "a/1", "eins", "a/1", ""]);
    let json = watch(&["--rev", "3", "-w", "json"]);
    let first: Value = serde_json::from_str(&json.next()).expect("JSON");
    let kv = &first["Events"][0]["kv"];
    assert_eq!(
        (text(&kv["key"]), text(&kv["value"])),
        ("a/1".into(), "eins".into())
    );
    assert_eq!(kv["mod_revision"], 3);

    let follower = (mesh.leader() + 1) % 3;
    put(&mesh, "a/2", "before");
    assert_eq!(past.take(3), ["PUT", "a/2", "before"]);
    mesh.nodes[follower].kill();
    put(&mesh, "a/2", "after");
    assert_eq!(past.take(5), ["PUT", "a/2", "before", "a/2", "after"]);
}

#[test]
fn lists_members_and_endpoint_status() {
    if is_missing() {
        return;
    }
    let mesh = Mesh::shared();
    let leader = mesh.leader();
    let members = etcdctl(&mesh, &["member", "list", "-w", "json"])
        .ok()
        .json();
    let members = members["members"].as_array().expect("members");
    let mut names: Vec<_> = members
        .iter()
        .map(|member| member["name"].as_str())
        .collect();
    names.sort();
    assert_eq!(names, [Some("n1"), Some("n2"), Some("n3")]);
    let urls = |index: usize| format!("http://{}", mesh.nodes[index].client());
    assert!(
        members
            .iter()
            .any(|member| member["clientURLs"] == json!([urls(0)])),
        "{members:?}"
    );
    let table = etcdctl(&mesh, &["member", "list", "-w", "table"]).ok();
    assert!(table.stdout.contains("started"), "{}", table.stdout);

    etcdctl(&mesh, &["put", "a", "1"]).ok();
    // With `--cluster`, etcdctl takes the addresses from the members, as URLs.
    for more in [&[][..], &["--cluster"][..]] {
        let arguments = [&["endpoint", "status", "-w", "json"], more].concat();
        let status = etcdctl(&mesh, &arguments).ok().json();
        let endpoints = status.as_array().expect("endpoints");
        assert_eq!(endpoints.len(), 3, "{status}");
        let leads =
            |member: &&Value| member["Status"]["leader"] == member["Status"]["header"]["member_id"];
        let leaders: Vec<&Value> = endpoints.iter().filter(leads).collect();
        assert_eq!(leaders.len(), 1, "{status}");
        let address = leaders[0]["Endpoint"].as_str().expect("an address");
        assert!(address.ends_with(&mesh.nodes[leader].client()), "{status}");
        let health = etcdctl(&mesh, &[&["endpoint", "health"], more].concat()).ok();
        let message = format!("{}{}", health.stdout, health.stderr);
        assert_eq!(message.matches("is healthy").count(), 3, "{message}");
    }
}

/// Returns a member's id in etcdctl's format, and its role, according to the node at index `via`.
fn member(mesh: &Mesh, via: usize, name: &str) -> Option<(String, String)> {
    let members = mesh.nodes[via].skein(&["member", "list", "-o", "json"]);
    let members = members.ok().json();
    let members = members["members"].as_array().expect("members").clone();
    let member = members.into_iter().find(|member| member["name"] == name)?;
    let id = member["id"].as_str()?.trim_start_matches('0').to_owned();
    Some((id, member["role"].as_str()?.to_owned()))
}

#[track_caller]
fn fails(result: CommandOutput, error: &str) {
    let result = result.exits(1);
    assert!(result.stderr.contains(error), "{}", result.stderr);
}

fn adds_promotes_and_updates_a_member(mesh: &Mesh) {
    // This node's seed does not exist, so it waits to be added.
    let nowhere = format!("{}:7946", mesh.subnet.ip(200));
    let key = mesh.dir.path().join("gossip.key");
    let node = Node::new("n4", mesh.subnet.ip(4).into(), mesh.dir.path());
    let arguments = ["--gossip-key-file", key.to_str().expect("UTF-8")];
    let mut joining = node.with(&arguments).with(&["--join", &nowhere]);
    let urls = format!("--peer-urls=http://{}:2380", joining.ip);
    let add = || etcdctl(mesh, &["member", "add", "n4", &urls, "--learner"]);
    fails(add(), "skein node --join");
    joining.start();
    until("the node listens", || {
        joining.log().contains("node started")
    });
    let added = add().ok().stdout;
    assert!(added.contains("added to cluster"), "{added}");
    fails(add(), "etcdserver: Peer URLs already exists");
    let (n4, _) = until_some("the member is listed", || member(mesh, 0, "n4"));
    // Gossip does not know the node, so it is not promoted automatically.
    let promote = || etcdctl(mesh, &["member", "promote", &n4]);
    until("the learner is promoted", || promote().code == 0);
    fails(promote(), "etcdserver: can only promote a learner member");
    let moved = format!("--peer-urls=http://{}:2399", joining.ip);
    etcdctl(mesh, &["member", "update", &n4, &moved]).ok();
    until("the new address is listed", || {
        let listed = etcdctl(mesh, &["member", "list"]).ok().stdout;
        listed.contains(":2399")
    });
}

#[test]
fn transfers_leadership_and_removes_the_leader() {
    real_timeouts();
    if is_missing() {
        return;
    }
    let mesh = Mesh::start(3);
    let leader = mesh.leader();
    let (next, via) = (&mesh.nodes[(leader + 1) % 3], (leader + 2) % 3);
    let (id, _) = member(&mesh, via, &next.name).expect("a member");
    let moved = etcdctl(&mesh, &["move-leader", &id]).ok().stdout;
    assert!(moved.contains("Leadership transferred"), "{moved}");
    until("the chosen member leads", || {
        member(&mesh, via, &next.name).is_some_and(|(_, role)| role == "leader")
    });
    let removed = etcdctl(&mesh, &["member", "remove", &id]).ok().stdout;
    assert!(removed.contains("removed from cluster"), "{removed}");
    // The removed node is still among the endpoints, and no longer knows a leader.
    until("the removed member is not found", || {
        let again = etcdctl(&mesh, &["member", "remove", &id]);
        assert_ne!(again.code, 0);
        again.stderr.contains("etcdserver: member not found")
    });
    until("the node knows that it was removed", || {
        let own = next.status_of(&next.name);
        own.is_some_and(|own| {
            let error = own["store_error"].as_str().unwrap_or_default();
            error.contains("no longer a member")
        })
    });
    for command in ["status", "doctor"] {
        until("it blames its removal, and not the other servers", || {
            let report = next.skein(&[command]).stdout;
            report.contains("was removed from the mesh") && !report.contains("skein recover")
        });
    }
    mesh.nodes[via].skein(&["put", "still", "here"]).ok();
    let back = member(&mesh, via, &next.name);
    assert_eq!(back, None, "the member did not rejoin");
}

fn invalid_config_is_refused_in_a_put_and_in_either_branch_of_a_txn(mesh: &Mesh) {
    let key = "/skein/config/default/VirtualHost/all";
    let written = etcdctl(mesh, &["put", "a", "1", "-w", "json"]).ok().json();
    let revision = written["header"]["revision"].as_i64().expect("a revision");
    let refused = |result: CommandOutput, error: &str| {
        let result = result.exits(1);
        let message = &result.stderr;
        assert!(message.contains("InvalidArgument"), "{message}");
        assert!(message.contains("skein: config refused: "), "{message}");
        assert!(message.contains(error), "{message}");
    };
    let unknown_field = HOST.replace("routes", "rutes");
    refused(etcdctl(mesh, &["put", key, &unknown_field]), "rutes");
    // There is no cluster `web`.
    refused(etcdctl(mesh, &["put", key, HOST]), "web");
    refused(etcdctl(mesh, &["put", key, "garbage"]), "VirtualHost/all");
    let elsewhere = "/skein/config/default/VirtualHost/other";
    refused(etcdctl(mesh, &["put", elsewhere, HOST]), "other");
    refused(etcdctl(mesh, &["put", "/skein/mine", "x"]), "/skein/mine");
    let bad = format!("put a 2\nput {key} {HOST:?}");
    refused(txn(mesh, ["", &bad, ""], &[]), "web");
    // The other branch could be the one taken at apply time.
    refused(
        txn(mesh, [r#"value("a") = "1""#, "put a 2", &bad], &[]),
        "web",
    );

    let unchanged = etcdctl(mesh, &["get", "a", "-w", "json"]).ok().json();
    assert_eq!(text(&unchanged["kvs"][0]["value"]), "1");
    assert_eq!(
        unchanged["header"]["revision"], revision,
        "nothing was written"
    );
    let status = mesh.nodes[0].status().expect("a status");
    assert_eq!(status["config_revision"], 0);
    let listed = etcdctl(mesh, &["get", "/skein/", "--prefix"]).ok();
    assert_eq!(listed.stdout, "");
}

fn valid_config_is_applied_and_referenced_resources_cannot_be_deleted(mesh: &Mesh) {
    let upstream = Upstream::start("one", (mesh.subnet.ip(200), 0));
    let cluster = json!({
        "schema": 1, "kind": "Cluster", "name": "web", "endpoints": [upstream.address.to_string()],
    });
    let all = format!(
        "put /skein/config/default/Cluster/web {:?}\n\
         put /skein/config/default/VirtualHost/all {HOST:?}",
        cluster.to_string()
    );
    txn(mesh, ["", &all, ""], &[]).ok();
    let listener = "/skein/config/default/Listener/edge";
    etcdctl(mesh, &["put", listener, LISTENER]).ok();
    for node in &mesh.nodes {
        until("every node proxies", || {
            get(node.address(8080), "any", "/x").is_ok_and(|response| response.body == "one /x 0\n")
        });
        let revision = &node.status().expect("a status")["config_revision"];
        assert_eq!(revision, 2, "one for each accepted change");
    }
    let in_use = etcdctl(mesh, &["del", "/skein/config/default/Cluster/web"]).exits(1);
    assert!(
        in_use.stderr.contains("skein: config refused: "),
        "{}",
        in_use.stderr
    );
    let wide = etcdctl(mesh, &["del", "", "--prefix"]).exits(1);
    assert!(wide.stderr.contains("proxy's config"), "{}", wide.stderr);
    let all = etcdctl(mesh, &["del", "/skein/config/", "--prefix"]).ok();
    assert_eq!(all.stdout, "3\n");
    for node in &mesh.nodes {
        until("the listener is gone", || {
            get(node.address(8080), "any", "/").is_err()
        });
    }
}

/// The hexadecimal id in `lease ID granted with TTL(60s)`.
fn lease_of(granted: &CommandOutput) -> String {
    let words: Vec<&str> = granted.stdout.split(' ').collect();
    assert_eq!(
        (words[0], words[2]),
        ("lease", "granted"),
        "{}",
        granted.stdout
    );
    words[1].to_owned()
}

fn grants_renews_inspects_and_revokes_leases(mesh: &Mesh) {
    let run = |arguments: &[&str]| etcdctl(mesh, arguments).ok();
    let granted = run(&["lease", "grant", "60"]);
    assert!(
        granted.stdout.ends_with("granted with TTL(60s)\n"),
        "{}",
        granted.stdout
    );
    let lease = &lease_of(&granted);
    run(&["put", "a", "1", "--lease", lease]);
    run(&["put", "b", "2", "--lease", lease]);
    assert_eq!(lines(&run(&["lease", "list"])), ["found 1 leases", lease]);
    let kept = run(&["lease", "keep-alive", "--once", lease]);
    assert_eq!(
        kept.stdout,
        format!("lease {lease} keepalived with TTL(60)\n")
    );
    let output = run(&["lease", "timetolive", lease, "--keys"]);
    assert!(
        output.stdout.contains("granted with TTL(60s), remaining("),
        "{}",
        output.stdout
    );
    assert!(
        output.stdout.ends_with("attached keys([a b])\n"),
        "{}",
        output.stdout
    );
    let got = run(&["get", "a", "-w", "json"]).json();
    let id = u64::from_str_radix(lease, 16).expect("hexadecimal");
    assert_eq!(got["kvs"][0]["lease"].as_u64(), Some(id));

    assert_eq!(
        run(&["lease", "revoke", lease]).stdout,
        format!("lease {lease} revoked\n")
    );
    assert_eq!(run(&["get", "", "--prefix"]).stdout, "");
    let gone = run(&["lease", "timetolive", lease]);
    assert_eq!(gone.stdout, format!("lease {lease} already expired\n"));
    let again = etcdctl(mesh, &["lease", "revoke", lease]).exits(1);
    let error = "etcdserver: requested lease not found";
    assert!(again.stderr.contains(error), "{}", again.stderr);
    let put = etcdctl(mesh, &["put", "a", "1", "--lease", lease]).exits(1);
    assert!(put.stderr.contains(error), "{}", put.stderr);
}

#[test]
fn a_lease_lives_as_long_as_it_is_kept_alive() {
    if is_missing() {
        return;
    }
    let mesh = Mesh::start(1);
    let lease = lease_of(&etcdctl(&mesh, &["lease", "grant", "2"]).ok());
    etcdctl(&mesh, &["put", "a", "1", "--lease", &lease]).ok();
    let keeping =
        Lines::spawn(command(&mesh, &["lease", "keep-alive", &lease]).stdin(Stdio::null()));
    // One renewal takes about 700 ms, so six outlast the TTL.
    for line in keeping.take(6) {
        assert_eq!(line, format!("lease {lease} keepalived with TTL(2)"));
    }
    assert_eq!(lines(&etcdctl(&mesh, &["get", "a"]).ok()), ["a", "1"]);
    drop(keeping);
    until("the lease expires", || {
        etcdctl(&mesh, &["get", "a"]).ok().stdout.is_empty()
    });
}

#[test]
fn a_lock_passes_to_the_next_waiter_when_its_holder_dies() {
    if is_missing() {
        return;
    }
    let mesh = Mesh::shared();
    let lock = || {
        let arguments = ["lock", "door", "--ttl", "3"];
        Lines::spawn(command(&mesh, &arguments).stdin(Stdio::null()))
    };
    let first = lock();
    assert!(first.next().starts_with("door/"));
    let second = lock();
    until("the second client waits for the lock", || {
        let count = etcdctl(&mesh, &["get", "door/", "--prefix", "--keys-only"]).ok();
        lines(&count).iter().filter(|line| !line.is_empty()).count() == 2
    });
    // Kill the holder, so that only lease expiry releases the lock.
    drop(first);
    assert!(second.next().starts_with("door/"));
}

#[test]
fn an_election_is_won_and_observed() {
    if is_missing() {
        return;
    }
    let mesh = Mesh::shared();
    let elect = |arguments: &[&str]| {
        let arguments = [&["elect", "chair"], arguments].concat();
        Lines::spawn(command(&mesh, &arguments).stdin(Stdio::null()))
    };
    let first = elect(&["anna"]);
    assert!(first.next().starts_with("chair/"));
    assert_eq!(first.next(), "anna");
    let listener = elect(&["--listen"]);
    assert!(listener.next().starts_with("chair/"));
    assert_eq!(listener.next(), "anna");
}

#[test]
fn a_snapshot_is_saved_and_skein_reads_it() {
    if is_missing() {
        return;
    }
    let mesh = Mesh::start(1);
    etcdctl(&mesh, &["put", "a", "1"]).ok();
    let file = mesh.dir.path().join("etcdctl.skein");
    let file = file.to_str().expect("UTF-8");
    etcdctl(&mesh, &["snapshot", "save", file]).ok();
    let status = crate::harness::skein(&["snapshot", "status", file, "-o", "json"]);
    let status = status.ok().json();
    assert_eq!(
        (&status["keys"], &status["revision"]),
        (&1.into(), &2.into())
    );
    let hashes = etcdctl(&mesh, &["endpoint", "hashkv", "-w", "json"])
        .ok()
        .json();
    assert_eq!(hashes[0]["HashKV"]["hash"], status["hash"]);
}
