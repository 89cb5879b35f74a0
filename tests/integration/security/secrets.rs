//! Secrets: every node serves them, and their private keys cannot be read back.

mod values;

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::harness::{Authority, Mesh, Pair, get, real_timeouts, request, skein, until};

const SECURE: u16 = 8443;
const PLAIN: u16 = 8080;
const HOST: &str = "shop.example";

/// Issues a certificate for `HOST`, and returns it with its Secret.
fn issue(ca: &Authority, name: &str) -> (Pair, String) {
    let pair = ca.issue_with(name, &[], |parameters| {
        let host = rcgen::SanType::DnsName(HOST.try_into().expect("a name"));
        parameters.subject_alt_names = vec![host];
    });
    let secret = pair.secret("shop");
    (pair, secret)
}

/// Each node terminates TLS with the Secret `shop`. A plaintext request for `NODE.test` to any node
/// is proxied to that node over TLS, verified with the Secret `ca`.
fn config(mesh: &Mesh, ca: &Authority) -> String {
    let ca = std::fs::read_to_string(&ca.pem).expect("read");
    let mut all = vec![
        json!({"kind": "Secret", "name": "ca", "trusted_ca": ca}),
        json!({
            "kind": "Listener", "name": "secure", "protocol": "http", "bind": format!(":{SECURE}"),
            "tls": {"certificates": ["shop"]},
        }),
        json!({"kind": "Listener", "name": "plain", "protocol": "http", "bind": format!(":{PLAIN}")}),
        json!({
            "kind": "VirtualHost", "name": "secure", "listeners": ["secure"], "domains": ["*"],
            "routes": [{"respond": {"status": 200, "body": "over TLS"}}],
        }),
    ];
    for node in &mesh.nodes {
        let name = &node.name;
        all.push(json!({
            "kind": "Cluster", "name": name, "endpoints": [node.address(SECURE).to_string()],
            "tls": {"trusted_ca": "ca", "sni": HOST},
        }));
        all.push(json!({
            "kind": "VirtualHost", "name": name, "listeners": ["plain"],
            "domains": [format!("{name}.test")], "routes": [{"to": name}],
        }));
    }
    let all: Vec<String> = all.iter().map(Value::to_string).collect();
    all.join("\n---\n")
}

/// Whether a request through node `via` reaches node `target` over TLS.
fn serves_tls(mesh: &Mesh, via: usize, target: usize) -> bool {
    let host = format!("{}.test", mesh.nodes[target].name);
    let response = get(mesh.nodes[via].address(PLAIN), &host, "/");
    response.is_ok_and(|response| response.status == 200 && response.body == "over TLS")
}

/// The encodings in which `text` could leak: verbatim, as base64 at any alignment, and as a list of
/// byte values.
fn forms(text: &str) -> Vec<String> {
    use base64::Engine as _;
    let in_base64 = |skip: usize| {
        let rest = &text.as_bytes()[skip..];
        let whole = &rest[..rest.len() / 3 * 3];
        base64::prelude::BASE64_STANDARD.encode(whole)
    };
    let numbers: Vec<String> = text.bytes().map(|byte| byte.to_string()).collect();
    let mut forms = vec![text.to_owned(), numbers.join(", ")];
    forms.extend((0..3).map(in_base64));
    forms
}

/// Returns a line from the middle of a PEM file.
fn line(path: &str) -> String {
    let text = std::fs::read_to_string(path).expect("read");
    text.lines().nth(2).expect("a long text").to_owned()
}

fn holds(text: &str, forms: &[String]) -> bool {
    forms.iter().any(|form| text.contains(form.as_str()))
}

/// Lists the files below `directory`, except the data keys.
fn files(directory: &Path) -> Vec<std::path::PathBuf> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(directory).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            files.extend(self::files(&path));
        } else if !path.ends_with("data-keys") {
            files.push(path);
        }
    }
    files
}

const PATH: &str = "/skein/config/default/Secret/shop";

/// A way of reading data, and what it returned.
type Channel = (&'static str, String);

/// Everything that returns the stored Secret.
fn channels_showing_secret(mesh: &Mesh) -> Vec<Channel> {
    let run = |arguments: &[&str]| mesh.skein(arguments).ok().stdout;
    let body = format!("{{\"key\":\"{}\"}}", forms(PATH)[2]);
    let head = "POST /v3/kv/range HTTP/1.1\r\nhost: a\r\nconnection: close\r\n";
    let sent = format!("{head}content-length: {}\r\n\r\n{body}", body.len());
    let json = request(mesh.nodes[1].address(2379), &sent).expect("a response");
    let get = ["config", "get", "secret", "shop", "-o", "json"];
    vec![
        ("get", run(&["get", PATH])),
        ("config get", run(&get[..4])),
        ("config get -o json", run(&get)),
        ("config export", run(&["config", "export"])),
        ("the JSON gateway", json.body),
    ]
}

/// Everything that mentions the Secret, or reads a file that contains it.
fn channels_mentioning_secret(mesh: &Mesh, file: &str, renewed: &str) -> Vec<Channel> {
    let run = |arguments: &[&str]| {
        let result = mesh.skein(arguments).ok();
        result.stdout + &result.stderr
    };
    let page = |path| mesh.nodes[0].admin(path).expect("a page").body;
    let url = format!("http://{HOST}:{SECURE}/");
    vec![
        ("config diff", run(&["config", "diff", "-f", file])),
        ("apply", run(&["apply", "-f", file])),
        (
            "apply --dry-run",
            mesh.try_apply(renewed, &["--dry-run"]).ok().stdout,
        ),
        ("explain", run(&["explain", &url])),
        ("graph", run(&["graph"])),
        ("status", run(&["status", "-o", "json"])),
        ("/status", page("/status")),
        ("/config_dump", page("/config_dump")),
        ("/metrics", page("/metrics")),
    ]
}

#[test]
fn a_private_key_never_leaks() {
    let mut mesh = Mesh::prepare(3);
    for node in &mut mesh.nodes {
        node.start_after("export SKEIN_LOG=trace");
    }
    mesh.wait_formed();
    let dir = mesh.dir.path().to_owned();
    let ca = Authority::new(&dir, "ca");
    let (pair, first) = issue(&ca, "first");
    mesh.apply(&format!("{first}\n---\n{}", config(&mesh, &ca)));
    until("every node serves TLS", || {
        (0..3).all(|of| serves_tls(&mesh, (of + 1) % 3, of))
    });
    // Write through each node, so that two of them forward the Secret.
    for node in &mesh.nodes {
        node.skein(&["put", PATH, &first]).ok();
    }

    let (other, renewed) = issue(&ca, "second");
    let certificate = forms(&line(&pair.cert));
    let keys = [forms(&line(&pair.key)), forms(&line(&other.key))].concat();
    let path = |name: &str| dir.join(name).to_str().expect("UTF-8").to_owned();
    std::fs::write(path("shop.json"), &first).expect("written");
    let (shown, mentioned) = (
        channels_showing_secret(&mesh),
        channels_mentioning_secret(&mesh, &path("shop.json"), &renewed),
    );
    for (channel, text) in shown.iter().chain(&mentioned) {
        assert!(!holds(text, &keys), "{channel}: {text}");
    }
    for (channel, text) in &shown {
        assert!(holds(text, &certificate), "{channel}: {text}");
    }
    for (index, part) in [
        "1 unchanged",
        "1 unchanged",
        "",
        "Secret/shop",
        "secret shop",
    ]
    .iter()
    .enumerate()
    {
        assert!(mentioned[index].1.contains(part), "{:?}", mentioned[index]);
    }

    // The key is not in any data directory, log or snapshot either, although the certificate is.
    mesh.skein(&[
        "snapshot",
        "save",
        &path("all.skein"),
        "--keys-kept-separately",
    ])
    .ok();
    let disks = mesh.nodes.iter().flat_map(|node| files(&node.data));
    let mut everywhere: Vec<_> = disks.collect();
    everywhere.extend(["n1.log", "n2.log", "n3.log", "all.skein"].map(|name| dir.join(name)));
    let mut count = 0;
    for path in everywhere {
        // A file that is being replaced may have just been renamed.
        let bytes = std::fs::read(&path).unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes);
        assert!(!holds(&text, &keys), "{}", path.display());
        count += usize::from(holds(&text, &certificate));
    }
    assert!(
        count >= 6,
        "the certificate is in only {count} files; the search is broken"
    );
}

/// Configs with a misplaced or invalid private key, and the expected errors.
fn bad(good: &str, first: &Pair, second: &Pair) -> Vec<(String, &'static str)> {
    let read = |path: &str| std::fs::read_to_string(path).expect("read");
    let (pem, other) = (read(&first.key), read(&second.key));
    let with = |field: &str, value: Value| {
        let mut secret: Value = serde_json::from_str(good).expect("JSON");
        secret[field] = value;
        secret.to_string()
    };
    let key = |text: String| with("private_key", text.into());
    let chain = |text: String| with("certificate_chain", text.into());
    let inline = json!({
        "kind": "Listener", "name": "a", "bind": ":8443", "protocol": "http",
        "tls": {"certificates": [{"certificate_chain": "/a", "private_key": pem}]},
    });
    vec![
        (
            key(other),
            "private_key: the key does not match the certificate",
        ),
        (
            key(pem.replace('\n', "\\n")),
            "private_key: its line breaks are written as",
        ),
        (key(pem.replace("-----END", "END")), "private_key: "),
        (key(pem.replace("BEGIN PRIVATE", "BEGIN")), "private_key: "),
        (
            with("private_key", json!([pem])),
            "private_key: expected text",
        ),
        (
            chain(read(&first.cert) + &pem),
            "move the key to `private_key`",
        ),
        (
            chain(pem.replace("PRIVATE KEY", "CERTIFICATE")),
            "certificate_chain: ",
        ),
        (with("labels", json!({"key": pem})), "a private key"),
        (with("labels", json!(pem)), "a private key"),
        (with("name", json!(pem)), "a private key"),
        (inline.to_string(), "a private key"),
        // YAML without the `|` that keeps line breaks, or without indentation.
        (format!("kind: Secret\nname: a\nprivate_key: {pem}"), ""),
        (format!("kind: Secret\nname: a\nprivate_key: |\n{pem}"), ""),
    ]
}

#[test]
fn errors_about_a_secret_never_quote_its_key() {
    let mesh = Mesh::start(1);
    let ca = Authority::new(mesh.dir.path(), "ca");
    let ((first, good), (second, _)) = (issue(&ca, "one"), issue(&ca, "two"));
    let keys = [forms(&line(&first.key)), forms(&line(&second.key))].concat();
    for (text, expected) in bad(&good, &first, &second) {
        let by_file = mesh.try_apply(&text, &[]).exits(3);
        // `put` skips the client's validation.
        let by_key = mesh.skein(&["put", PATH, &text]);
        assert_ne!(by_key.code, 0, "{text}");
        for result in [by_file, by_key] {
            let message = result.stdout + &result.stderr;
            assert!(!holds(&message, &keys), "{message}");
            let is_secret = text.contains("\"Secret\"");
            assert!(
                message.contains(expected) || !is_secret,
                "{message}, not {expected}"
            );
        }
    }
    let log = mesh.nodes[0].log();
    assert!(!holds(&log, &keys), "{log}");
}

#[test]
fn a_sealed_key_is_accepted_only_under_its_own_name() {
    let mesh = Mesh::start(1);
    let ca = Authority::new(mesh.dir.path(), "ca");
    mesh.apply(&issue(&ca, "one").1);
    let sealed = mesh.skein(&["config", "get", "secret", "shop"]).ok().stdout;
    let copy = sealed.replace("name: shop", "name: blog");
    let refused = mesh.try_apply(&copy, &[]).exits(3).stderr;
    let expected = "sealed for a Secret with a different name";
    assert!(refused.contains(expected), "{refused}");
    let again = mesh.try_apply(&sealed, &[]).ok().stdout;
    assert!(again.contains("1 unchanged"), "{again}");
    let labelled = format!("{sealed}labels: {{ team: web }}\n");
    assert!(mesh.apply(&labelled).stdout.contains("1 changed"));
}

#[test]
fn a_node_that_lost_its_data_keys_gets_them_again() {
    real_timeouts();
    let mut mesh = Mesh::start(3);
    let ca = Authority::new(mesh.dir.path(), "ca");
    let (_, secret) = issue(&ca, "one");
    mesh.apply(&format!("{secret}\n---\n{}", config(&mesh, &ca)));
    let keys = |index: usize| std::fs::read_to_string(mesh.nodes[index].data.join("data-keys"));
    until("all have the same data keys", || {
        let first = keys(0).ok();
        first.is_some() && (1..3).all(|index| keys(index).ok() == first)
    });
    let made = keys(0).expect("read");
    for node in &mesh.nodes {
        let file = std::fs::metadata(node.data.join("data-keys")).expect("it exists");
        assert_eq!(file.permissions().mode() & 0o777, 0o600);
    }

    // The node that sealed the Secret loses its disk, and another loses only the key file.
    let leader = mesh.leader();
    let (other, third) = ((leader + 1) % 3, (leader + 2) % 3);
    mesh.nodes[leader].kill();
    std::fs::remove_dir_all(&mesh.nodes[leader].data).expect("removed");
    mesh.nodes[other].stop();
    std::fs::remove_file(mesh.nodes[other].data.join("data-keys")).expect("removed");
    mesh.nodes[other].start();
    mesh.nodes[leader].start();
    until("both serve TLS again", || {
        serves_tls(&mesh, third, leader) && serves_tls(&mesh, third, other)
    });
    for node in &mesh.nodes[..3] {
        let kept = std::fs::read_to_string(node.data.join("data-keys"));
        assert!(
            kept.expect("read")
                .contains(made.lines().last().expect("a key"))
        );
    }
    // A new leader can seal too.
    let (_, renewed) = issue(&ca, "two");
    mesh.apply(&renewed);
    until("all nodes serve TLS", || {
        (0..3).all(|of| serves_tls(&mesh, third, of))
    });
}

#[test]
fn a_key_rotation_completes_despite_node_failures() {
    real_timeouts();
    let mut mesh = Mesh::start(3);
    let ca = Authority::new(mesh.dir.path(), "ca");
    let (_, secret) = issue(&ca, "one");
    mesh.apply(&format!("{secret}\n---\n{}", config(&mesh, &ca)));
    until("all nodes serve TLS", || {
        (0..3).all(|of| serves_tls(&mesh, of, of))
    });
    let exported = mesh.skein(&["config", "export"]).ok().stdout;
    let file = |mesh: &Mesh, index: usize| {
        let path = mesh.nodes[index].data.join("data-keys");
        std::fs::read_to_string(path).expect("read")
    };
    let made = file(&mesh, 0);
    let old = made.lines().last().expect("a key").to_owned();

    // Rotate through a follower while one node is down, then kill the leader.
    let leader = mesh.leader();
    let (follower, stopped) = ((leader + 1) % 3, (leader + 2) % 3);
    mesh.nodes[stopped].stop();
    let rotated = mesh.nodes[follower].skein(&["secret", "rotate-key", "-o", "json"]);
    let rotated = rotated.ok().json();
    assert_eq!(rotated["secrets"], 1);
    let id = rotated["key_id"].as_str().expect("an id").to_owned();
    mesh.nodes[leader].kill();
    mesh.nodes[stopped].start();
    until("two nodes have deleted the old key", || {
        [follower, stopped]
            .iter()
            .all(|index| !file(&mesh, *index).contains(&old))
    });
    // The old leader needs the old key for its local state until it has caught up.
    mesh.nodes[leader].start();
    until("all nodes have deleted the old key", || {
        !file(&mesh, leader).contains(&old)
    });
    until("all nodes still serve TLS", || {
        (0..3).all(|of| serves_tls(&mesh, follower, of))
    });
    let kept = mesh.skein(&["get", PATH]).ok().stdout;
    assert!(kept.contains(&format!("sealed:{id}:")), "{kept}");
    // An export from before the rotation still counts as unchanged.
    let again = mesh.try_apply(&exported, &[]).ok().stdout;
    assert!(again.contains("unchanged  Secret/shop"), "{again}");
    a_pin_restores_a_deleted_secret(&mut mesh, follower);
}

fn a_pin_restores_a_deleted_secret(mesh: &mut Mesh, index: usize) {
    mesh.skein(&["del", "/skein/config/", "--prefix"]).ok();
    until("TLS is gone", || !serves_tls(mesh, index, index));
    // The restart drops the keys that the proxy has opened.
    let node = &mut mesh.nodes[index];
    node.stop();
    let data_dir = node.data.to_str().expect("UTF-8");
    skein(&["config", "pin", "1", "--data-dir", data_dir]).ok();
    node.start();
    until("the pinned config serves TLS", || {
        serves_tls(mesh, index, index)
    });
}

#[test]
fn a_node_without_quorum_never_deletes_a_data_key() {
    real_timeouts();
    let mut mesh = Mesh::start(3);
    let paths = [0, 1, 2].map(|index: usize| mesh.nodes[index].data.join("data-keys"));
    until("all have a key", || paths.iter().all(|path| path.exists()));
    let alone = mesh.leader();
    let file = || std::fs::read_to_string(&paths[alone]).expect("read");
    let old = file().lines().last().expect("a key").to_owned();
    mesh.skein(&["secret", "rotate-key"]).ok();
    until("the node has the new key", || file().contains("\nretired "));
    // Another member's log may hold a Secret sealed under the old key, although this node has none.
    let others = [(alone + 1) % 3, (alone + 2) % 3];
    others.iter().for_each(|index| mesh.nodes[*index].kill());
    // Longer than the retention of an unused key.
    let started = Instant::now();
    while started.elapsed() < Duration::from_secs(20) {
        assert!(
            file().contains(&old),
            "the key was deleted without a quorum"
        );
        std::thread::sleep(Duration::from_millis(200));
    }
    others.iter().for_each(|index| mesh.nodes[*index].start());
    until("the old key is deleted", || !file().contains(&old));
}

#[test]
fn a_snapshot_needs_the_data_keys_of_its_mesh() {
    real_timeouts();
    let mut mesh = Mesh::start(1);
    let ca = Authority::new(mesh.dir.path(), "ca");
    let (_, secret) = issue(&ca, "one");
    mesh.apply(&format!("{secret}\n---\n{}", config(&mesh, &ca)));
    let dir = mesh.dir.path().to_owned();
    let path = |name: &str| dir.join(name).to_str().expect("UTF-8").to_owned();
    let (snapshot, kept) = (path("all.skein"), path("kept"));
    mesh.skein(&["snapshot", "save", &snapshot, "--keys-kept-separately"])
        .ok();
    std::fs::copy(mesh.nodes[0].data.join("data-keys"), &kept).expect("copied");
    mesh.nodes[0].stop();

    let restore = |to: &str, more: &[&str]| {
        let fixed = [
            "snapshot",
            "restore",
            &snapshot,
            "--data-dir",
            to,
            "-o",
            "json",
        ];
        skein(&[&fixed[..], more].concat())
    };
    let start = |mesh: &mut Mesh, data: &str| {
        let node = mesh.nodes.pop().expect("a node");
        mesh.nodes.push(node.set("--data-dir", data));
        mesh.nodes[0].start();
        mesh.wait_formed();
    };
    let (with, without) = (path("with"), path("without"));
    let made = restore(&without, &[]).ok().json();
    assert_eq!(made["secrets_without_key"], json!(["Secret/shop"]));
    let wrong = restore(&with, &["--data-key-file", &snapshot])
        .exits(1)
        .stderr;
    assert!(
        wrong.contains("--data-key-file") && !Path::new(&with).exists(),
        "{wrong}"
    );
    let made = restore(&with, &["--data-key-file", &kept]).ok().json();
    assert_eq!(made["secrets_without_key"], json!([]));

    start(&mut mesh, &with);
    until("the node serves TLS as before", || serves_tls(&mesh, 0, 0));
    mesh.nodes[0].stop();
    start(&mut mesh, &without);
    let is_reported = || {
        let page = mesh.nodes[0].admin("/config_dump").expect("a page").body;
        page.contains("it is sealed under the data key")
    };
    until("the missing key is reported", is_reported);
    mesh.nodes[0].wait_logged("apply the Secret again");
    // An export can still be applied, and changes nothing.
    let exported = mesh.skein(&["config", "export"]).ok().stdout;
    assert!(
        mesh.try_apply(&exported, &[])
            .ok()
            .stdout
            .contains("unchanged")
    );
    assert!(!serves_tls(&mesh, 0, 0));
    mesh.apply(&secret);
    until(
        "the node serves TLS after the Secret is applied again",
        || serves_tls(&mesh, 0, 0),
    );
}

#[test]
fn an_unusable_file_of_a_cluster_is_reported_until_it_is_fixed() {
    let mesh = Mesh::start(1);
    let (node, file) = (&mesh.nodes[0], mesh.dir.path().join("typo.pem"));
    let cluster = json!({
        "kind": "Cluster", "name": "app", "endpoints": [node.address(SECURE).to_string()],
        "tls": {"trusted_ca": file},
    });
    let result = mesh.try_apply(&cluster.to_string(), &["--wait"]);
    assert_ne!(result.code, 0, "{}", result.stdout);
    assert!(
        result.stderr.contains("typo.pem: No such file"),
        "{}",
        result.stderr
    );
    let status = || node.status_of("n1").expect("a status").to_string();
    assert!(status().contains("typo.pem"), "{}", status());
    assert_eq!(node.metric("cluster_ssl_load_failed{"), 1.0);
    until("the error is logged", || node.log().contains("typo.pem"));

    let ca = Authority::new(mesh.dir.path(), "ca");
    std::fs::copy(ca.ca(), &file).expect("copied");
    mesh.wait_synced();
    assert!(!status().contains("typo.pem"), "{}", status());
    assert_eq!(node.metric("cluster_ssl_load_failed{"), 0.0);
}

#[test]
fn a_certificate_without_alternative_names_is_logged_with_the_fix() {
    let mesh = Mesh::start(1);
    let ca = Authority::new(mesh.dir.path(), "ca");
    let pair = ca.issue_with("old", &[], |parameters| {
        parameters.subject_alt_names.clear()
    });
    // As a Windows editor saves them.
    for file in [&pair.cert, &pair.key] {
        let text = std::fs::read_to_string(file).expect("read");
        std::fs::write(file, format!("\u{feff}{}", text.replace('\n', "\r\n"))).expect("written");
    }
    mesh.apply(&format!(
        "{}\n---\n{}",
        pair.secret("shop"),
        config(&mesh, &ca)
    ));
    assert!(!serves_tls(&mesh, 0, 0));
    until("the handshake is logged with the command", || {
        mesh.nodes[0].log().lines().any(|line| {
            line.contains("handshake with an upstream failed")
                && line.contains("no subject alternative names")
                && line.contains("`openssl x509 -req")
        })
    });
}
