//! Black-box tests of the binary against fake nodes: arguments, output and exit codes.

#![allow(clippy::unwrap_used, reason = "a step that fails here fails its test")]

mod changes;
mod fake_changes;
mod fake_node;
mod keys;
mod run;
mod snapshot;
mod terminal;

use std::ffi::OsStr;
use std::io::Write;
use std::net::TcpListener;
use std::os::unix::ffi::OsStrExt;
use std::process::{Command, Stdio};

use bytes::Bytes;
use control_api::v1;
use fake_changes::ChangeScript;
use fake_node::{FakeNode, Script};
use serde_json::{Value, json};
use tonic::Status;

const CLUSTER: &str = "kind: Cluster\nname: api\nendpoints: [\"10.0.0.1:80\"]\n";

/// The exit code and output of one run.
struct CommandOutput {
    code: i32,
    out: Vec<u8>,
    err: String,
}

impl CommandOutput {
    fn text(&self) -> &str {
        std::str::from_utf8(&self.out).unwrap()
    }

    fn json(&self) -> Value {
        serde_json::from_slice(&self.out).unwrap()
    }

    fn error(&self) -> Value {
        serde_json::from_str::<Value>(&self.err).unwrap()["error"].clone()
    }
}

fn skein<A: AsRef<OsStr>>(arguments: &[A]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_skein"));
    command
        .args(arguments)
        .env_remove("SKEIN_ENDPOINTS")
        .env_remove("SKEIN_TIMEOUT")
        .env_remove("SKEIN_DATA_DIR")
        .env_remove("SKEIN_CONTEXT")
        // Hides the caller's logins.
        .env("XDG_CONFIG_HOME", "/dev/null")
        .stdin(Stdio::null());
    command
}

fn finish(command: &mut Command) -> CommandOutput {
    let output = command.output().unwrap();
    CommandOutput {
        code: output.status.code().expect("the process was not killed"),
        out: output.stdout,
        err: String::from_utf8(output.stderr).unwrap(),
    }
}

/// Runs `line`, split at spaces, against `node`.
fn run_against(node: &FakeNode, line: &str) -> CommandOutput {
    let arguments: Vec<_> = line.split(' ').collect();
    finish(skein(&arguments).env("SKEIN_ENDPOINTS", node.address.to_string()))
}

/// Returns an address with no listener.
fn dead_address() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.local_addr().unwrap().to_string()
}

fn with_file(text: &str) -> (tempfile::TempDir, String) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("config.yaml");
    std::fs::write(&path, text).unwrap();
    let path = path.to_str().unwrap().to_owned();
    (dir, path)
}

fn node(name: &str, state: v1::ConfigState, config_revision: u64) -> v1::NodeStatus {
    v1::NodeStatus {
        name: name.into(),
        state: state.into(),
        config_revision,
        ..Default::default()
    }
}

fn status(nodes: Vec<v1::NodeStatus>) -> v1::StatusResponse {
    v1::StatusResponse {
        mesh_id: 1,
        has_quorum: true,
        nodes,
        ..Default::default()
    }
}

fn created(config_revision: u64) -> v1::ApplyResponse {
    let resource = v1::ResourceRef {
        kind: "Cluster".into(),
        namespace: "default".into(),
        name: "api".into(),
    };
    let after = Bytes::from_static(br#"{"schema":1,"kind":"Cluster","name":"api"}"#);
    let change = v1::Change {
        resource: Some(resource),
        action: v1::Action::Created.into(),
        before: Bytes::new(),
        after,
    };
    v1::ApplyResponse {
        config_revision,
        revision: 70,
        changes: vec![change],
    }
}

#[test]
fn input_without_documents_is_an_error() {
    let node = FakeNode::start(Script::default());
    // A failed generator produces input like this.
    let (_dir, file) = with_file("# nothing\n---\n");
    for line in [format!("apply -f {file}"), "apply -f -".to_owned()] {
        let result = run_against(&node, &line);
        assert_eq!(result.code, 1, "{line}");
        assert!(
            result.err.contains("no documents found in"),
            "{}",
            result.err
        );
    }
    let result = run_against(&node, "config schema -o json");
    assert_eq!(
        (result.code, result.json()["$schema"].is_string()),
        (0, true)
    );
}

#[test]
fn unreachable_endpoints_are_each_named() {
    let endpoints = [dead_address(), dead_address()];
    let list = endpoints.join(",");
    for line in ["get a", "put a b", "status", "members", "config list"] {
        let arguments = line.split(' ').chain(["--endpoints", &list]);
        let result = finish(&mut skein(&arguments.collect::<Vec<_>>()));
        assert_eq!(result.code, 1, "{line}: {}", result.err);
        assert!(
            endpoints
                .iter()
                .all(|endpoint| result.err.contains(endpoint)),
            "{line}: {}",
            result.err
        );
        assert!(result.out.is_empty());
    }
    let result = finish(&mut skein(&[
        "get",
        "a",
        "-o",
        "json",
        "--endpoints",
        &list,
    ]));
    assert_eq!(result.error()["kind"], "unreachable");
    assert_eq!(result.error()["exit_code"], 1);
}

#[test]
fn fails_over_from_a_dead_endpoint() {
    let node = FakeNode::start(Script::default());
    let endpoints = format!("{},{}", dead_address(), node.address);
    let result = finish(&mut skein(&["put", "a", "1", "--endpoints", &endpoints]));
    assert_eq!(
        (result.code, result.text()),
        (0, "revision 7\n"),
        "{}",
        result.err
    );
    let result = finish(&mut skein(&["get", "a", "--endpoints", &endpoints]));
    assert_eq!((result.code, result.text()), (0, "1\n"), "{}", result.err);
}

#[test]
fn keys_and_values_are_arbitrary_bytes() {
    let node = FakeNode::start(Script::default());
    let endpoint = node.address.to_string();
    let key = OsStr::from_bytes(b"k\xff");
    let run = |arguments: &[&OsStr], input: &[u8]| {
        let mut command = skein(arguments);
        command.env("SKEIN_ENDPOINTS", &endpoint);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        child.stdin.take().unwrap().write_all(input).unwrap();
        let output = child.wait_with_output().unwrap();
        assert!(output.status.success());
        output.stdout
    };
    run(&["put".as_ref(), key, "-".as_ref()], b"\x00\xfe\n");
    assert_eq!(
        node.script(|script| script.keys[&b"k\xff"[..]].clone()),
        &b"\x00\xfe\n"[..]
    );
    assert_eq!(run(&["get".as_ref(), key], b""), b"\x00\xfe\n\n");
    let raw = run(&["get".as_ref(), key, "--print-value-only".as_ref()], b"");
    assert_eq!(raw, b"\x00\xfe\n\n");
    let json = run(&["get".as_ref(), key, "-o".as_ref(), "json".as_ref()], b"");
    let json: Value = serde_json::from_slice(&json).unwrap();
    assert_eq!(json["rows"][0]["key"], json!(null));
    assert_eq!(json["rows"][0]["value_base64"], "AP4K");
}

#[test]
fn a_missing_key_or_resource_exits_with_4() {
    let nothing = v1::ApplyResponse {
        changes: Vec::new(),
        ..created(5)
    };
    let node = FakeNode::start_with_changes(Script::default(), ChangeScript::returning(nothing));
    for line in ["get a", "del a", "config get Cluster api"] {
        let result = run_against(&node, line);
        assert_eq!(
            (result.code, result.out.len()),
            (4, 0),
            "{line}: {}",
            result.err
        );
        assert!(
            result.err.starts_with("skein: no "),
            "{line}: {}",
            result.err
        );
    }
    let result = run_against(&node, "config delete Cluster api --namespace team");
    assert_eq!(result.code, 4, "{}", result.err);
    assert!(result.err.contains("Cluster/team/api"), "{}", result.err);
    let result = run_against(&node, "get a --prefix");
    assert_eq!((result.code, result.out.len()), (0, 0), "{}", result.err);
}

#[test]
fn accepts_a_resource_as_kind_slash_name() {
    let node = FakeNode::start(Script::default());
    for (line, label) in [
        ("config get cluster/api", "Cluster/api"),
        ("config get Cluster/team/api", "Cluster/team/api"),
        ("config get Cluster team/api", "Cluster/team/api"),
        (
            "config get clusters/api --namespace team",
            "Cluster/team/api",
        ),
        (
            "config get Cluster/team/api --namespace team",
            "Cluster/team/api",
        ),
    ] {
        let result = run_against(&node, line);
        assert_eq!(result.code, 4, "{line}: {}", result.err);
        assert!(
            result.err.contains(&format!("no {label};")),
            "{line}: {}",
            result.err
        );
    }
    for line in [
        "config get Cluster",
        "config get Cluster/api api",
        "config get Cluster/team/api --namespace shop",
        "config get Clutser/api",
    ] {
        let result = run_against(&node, line);
        assert_eq!(result.code, 2, "{line}: {}", result.err);
    }
}

#[test]
fn broken_documents_are_refused_before_anything_is_sent() {
    let node = FakeNode::start_with_changes(Script::default(), ChangeScript::default());
    let (_dir, file) =
        with_file("kind: Cluster\nname: api\nendpoints: [\"10.0.0.1:80\"]\ncolour: red\n");
    for command in ["apply", "apply --dry-run", "config diff"] {
        let result = run_against(&node, &format!("{command} -f {file}"));
        assert_eq!((result.code, result.out.len()), (3, 0), "{}", result.err);
        assert!(
            result.err.contains(&format!("{file}:4:1")),
            "{}",
            result.err
        );
        assert!(result.err.contains("colour"), "{}", result.err);
    }
    let result = run_against(&node, &format!("apply -f {file} -o json"));
    assert_eq!(result.code, 3);
    let diagnostic = &result.error()["diagnostics"][0];
    assert_eq!(
        (&diagnostic["resource"], &diagnostic["path"]),
        (&json!("Cluster/api"), &json!("colour"))
    );
    assert_eq!(
        (&diagnostic["line"], &diagnostic["column"]),
        (&json!(4), &json!(1))
    );
    assert!(node.changes(|script| script.applied.is_empty()));
}

#[test]
fn all_documents_are_sent_in_one_request() {
    let node = FakeNode::start_with_changes(Script::default(), ChangeScript::returning(created(5)));
    let (_dir, file) = with_file(&format!("{CLUSTER}---\n{}", CLUSTER.replace("api", "web")));
    let (_other_dir, other) = with_file(&CLUSTER.replace("api", "old"));
    let result = run_against(
        &node,
        &format!("apply -f {file} -f {other} --namespace team"),
    );
    assert_eq!(result.code, 0, "{}", result.err);
    assert_eq!(
        result.text(),
        "created    Cluster/api\nconfig revision 5: 1 created\n"
    );
    let applied = node.changes(|script| script.applied.clone());
    assert_eq!((applied.len(), applied[0].documents.len()), (1, 3));
    let sent: Value = serde_json::from_slice(&applied[0].documents[1].json).unwrap();
    assert_eq!(
        (&sent["name"], &sent["namespace"]),
        (&json!("web"), &json!("team"))
    );
    assert_eq!(applied[0].documents[1].source, format!("{file}:5:1"));
}

#[test]
fn a_refused_config_exits_with_3_and_lists_the_diagnostics() {
    let message = "skein: config refused: Cluster/api: a: b; c\nListener/edge: d: e; f";
    let refusing = ChangeScript::refusing(Status::invalid_argument(message));
    let node = FakeNode::start_with_changes(Script::default(), refusing);
    let (_dir, file) = with_file(CLUSTER);
    let result = run_against(&node, &format!("apply -f {file}"));
    assert_eq!(result.code, 3);
    let diagnostics = format!("  Cluster/api: a: b; c ({file}:1:1)\n  Listener/edge: d: e; f\n");
    assert!(result.err.ends_with(&diagnostics), "{}", result.err);
    let result = run_against(&node, "config delete cluster api -o json");
    assert_eq!(
        (
            result.code,
            result.error()["diagnostics"].as_array().map(Vec::len)
        ),
        (3, Some(2))
    );
    let deletes = node.changes(|script| script.applied[1].deletes.clone());
    assert_eq!(
        (&*deletes[0].kind, &*deletes[0].namespace, &*deletes[0].name),
        ("Cluster", "default", "api")
    );
}

#[test]
fn a_dry_run_shows_the_changes() {
    let node = FakeNode::start_with_changes(Script::default(), ChangeScript::returning(created(5)));
    let (_dir, file) = with_file(CLUSTER);
    let result = run_against(&node, &format!("apply -f {file} --dry-run"));
    assert!(
        result
            .text()
            .contains("    + kind: Cluster\n    + name: api\n"),
        "{}",
        result.text()
    );
    assert!(node.changes(|script| script.applied[0].options.as_ref().unwrap().dry_run));
}

#[test]
fn apply_waits_until_every_live_node_has_applied_the_config() {
    use v1::ConfigState::{Down, Stale, Synced};
    let statuses = [
        status(vec![
            node("a", Synced, 4),
            node("b", Synced, 4),
            node("c", Down, 4),
        ]),
        status(vec![
            node("a", Synced, 5),
            node("b", Stale, 4),
            node("c", Down, 4),
        ]),
        status(vec![
            node("a", Synced, 5),
            node("b", Synced, 5),
            node("c", Down, 4),
        ]),
    ];
    let script = Script {
        statuses: statuses.into(),
        ..Default::default()
    };
    let fake = FakeNode::start_with_changes(script, ChangeScript::returning(created(5)));
    let (_dir, file) = with_file(CLUSTER);
    let result = run_against(&fake, &format!("apply -f {file} --wait -o json"));
    assert_eq!(result.code, 0, "{}", result.err);
    assert_eq!(result.json()["applied"]["nodes"], json!(["a", "b"]));

    fake.script(|script| script.statuses = [status(vec![node("b", Stale, 4)])].into());
    let result = run_against(&fake, &format!("apply -f {file} --wait=300ms -o json"));
    assert_eq!(
        (result.code, &result.error()["kind"]),
        (1, &json!("not_in_force"))
    );
    assert_eq!(result.error()["reason"], "not_applied");
    assert!(
        result.error()["message"]
            .as_str()
            .unwrap()
            .contains("b is STALE at 4"),
        "{}",
        result.err
    );
}

#[test]
fn a_closed_pipe_ends_the_command_quietly() {
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let result = finish(skein(&["completions", "bash"]).stdout(writer));
    assert_eq!((result.code, &*result.err), (0, ""));
}

#[test]
fn an_invalid_command_line_exits_with_2() {
    for line in [
        "frobnicate",
        "get",
        "get a --rev 0",
        "apply",
        "get a -o xml",
        "status --timeout 5",
    ] {
        let result = finish(&mut skein(&line.split(' ').collect::<Vec<_>>()));
        assert_eq!(result.code, 2, "{line}: {}", result.err);
        assert!(result.err.starts_with("error: "), "{line}: {}", result.err);
    }
    let result = finish(&mut skein(&[
        "status",
        "--endpoints",
        "nowhere",
        "-o",
        "json",
    ]));
    assert_eq!((result.code, &result.error()["kind"]), (2, &json!("usage")));
    let result = finish(&mut skein(&["get", "-o", "json"]));
    assert_eq!((result.code, &result.error()["kind"]), (2, &json!("usage")));
}

#[test]
fn the_timeout_may_come_from_the_environment() {
    // Accepts connections but never responds.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap().to_string();
    let result =
        finish(skein(&["get", "a", "--endpoints", &address]).env("SKEIN_TIMEOUT", "1500ms"));
    assert_eq!(result.code, 1, "{}", result.err);
    assert!(
        result.err.contains("no response within 1.5 s"),
        "{}",
        result.err
    );
}

#[test]
fn version_is_a_command_and_a_flag() {
    let result = finish(&mut skein(&["version"]));
    assert_eq!(result.code, 0);
    assert_eq!(result.text(), finish(&mut skein(&["--version"])).text());
}

#[test]
fn status_without_a_node_does_not_suggest_itself() {
    let address = dead_address();
    let CommandOutput { code, err, .. } = finish(&mut skein(&["--endpoints", &address, "status"]));
    assert_eq!(code, 1, "{err}");
    assert!(
        err.contains(&address) && !err.contains("skein status"),
        "{err}"
    );
}

#[test]
fn an_ignored_namespace_is_reported_except_beside_json_errors() {
    let address = dead_address();
    let line = ["get", "k", "--namespace", "a", "--endpoints", &address];
    let text = finish(&mut skein(&line)).err;
    assert!(
        text.starts_with("warning: `skein get` ignores --namespace\n"),
        "{text}"
    );
    let json = finish(skein(&line).arg("-ojson"));
    assert_eq!(json.error()["reason"], "unreachable");
}

#[test]
fn a_wait_duration_in_the_place_of_a_name_is_explained() {
    let line = ["config", "delete", "Cluster/api", "--wait", "30s"];
    let result = finish(skein(&line).env("SKEIN_ENDPOINTS", dead_address()));
    assert_eq!(result.code, 2, "{}", result.err);
    assert!(result.err.contains("--wait=30s"), "{}", result.err);
}

#[test]
fn help_exits_with_0() {
    let result = finish(&mut skein(&["apply", "--help"]));
    assert_eq!(result.code, 0);
    assert!(
        result.text().contains("skein apply -f shop.yaml"),
        "{}",
        result.text()
    );
}

const EXPLANATION: &str = r#"{"config_revision":5,"method":"GET","host":"a.test","path":"/x",
    "listener":null,"virtual_host":null,"tried":[],"omitted_routes":0,"chosen":null,
    "outcome":"404: none"}"#;

#[test]
fn explain_queries_the_named_node() {
    let second = FakeNode::start(Script {
        explain: EXPLANATION.into(),
        ..Default::default()
    });
    let client = second.address.to_string();
    let addresses = Some(v1::Addresses {
        client,
        ..Default::default()
    });
    let n2 = v1::NodeStatus {
        addresses,
        ..node("n2", v1::ConfigState::Synced, 5)
    };
    let unknown = node("n3", v1::ConfigState::Down, 5);
    let statuses = [status(vec![n2, unknown])].into();
    let first = FakeNode::start(Script {
        statuses,
        ..Default::default()
    });

    let url = "http://a.test:8080/x";
    let line = format!("explain {url} --node n2 --host b.test -H x-a:1 -H x-b:2 --method POST");
    let result = run_against(&first, &line);
    assert_eq!(result.code, 0, "{}", result.err);
    assert!(result.text().contains("404: none"), "{}", result.text());
    let requests = second.script(|script| script.explained.clone());
    assert_eq!(
        (&*requests[0].url, &*requests[0].host, &*requests[0].method),
        (url, "b.test", "POST")
    );
    assert_eq!(
        (
            &*requests[0].headers[1].name,
            &*requests[0].headers[1].value
        ),
        ("x-b", "2")
    );

    let result = run_against(&first, "explain /x --node nobody");
    assert_eq!(result.code, 4);
    assert!(result.err.contains("n2, n3"), "{}", result.err);
    assert_eq!(run_against(&first, "explain /x --node n3").code, 1);
    assert_eq!(run_against(&first, "explain ftp://x").code, 2);
    assert!(first.script(|script| script.explained.is_empty()));
}

#[test]
fn validation_needs_no_mesh() {
    let (_dir, good) = with_file(CLUSTER);
    let validate = |file: &str| {
        finish(&mut skein(&[
            "config", "validate", "-f", file, "-o", "json",
        ]))
    };
    let result = validate(&good);
    assert_eq!(
        (result.code, result.json()),
        (0, json!({"valid": true, "resources": 1, "warnings": []})),
        "{}",
        result.err
    );

    let (_dir, foreign) = with_file(
        "{kind: Service, name: api, edge_namespaces: []}\n---\n{kind: VirtualHost, name: h, \
         namespace: other, domains: [a.test], routes: [{to: {service: default/api}}]}",
    );
    let result = validate(&foreign);
    assert_eq!(result.code, 3);
    assert!(result.err.contains("no edge routes"), "{}", result.err);

    let host = "kind: VirtualHost\nname: shop\ndomains: [a.test]\nroutes: [{ to: nowhere }]\n";
    let (_dir, bad) = with_file(host);
    let result = validate(&bad);
    assert_eq!(
        (result.code, &result.error()["kind"]),
        (3, &json!("refused")),
        "{}",
        result.err
    );
    assert!(result.err.contains("nowhere"), "{}", result.err);

    let [own, other] =
        [(); 2].map(|()| rcgen::generate_simple_self_signed(["a.test".into()]).unwrap());
    let secret = |key: &rcgen::KeyPair| {
        let chain = own.cert.pem();
        let secret = json!({
            "kind": "Secret", "name": "shop", "certificate_chain": chain, "private_key": key.serialize_pem(),
        });
        with_file(&secret.to_string())
    };
    let (_dir, good) = secret(&own.signing_key);
    assert_eq!(validate(&good).code, 0);
    let (_dir, bad) = secret(&other.signing_key);
    let result = validate(&bad);
    let diagnostic = &result.error()["diagnostics"][0];
    assert_eq!(
        (result.code, &diagnostic["resource"]),
        (3, &json!("Secret/shop")),
        "{}",
        result.err
    );
    assert!(
        result.err.contains("the key does not match"),
        "{}",
        result.err
    );
}
