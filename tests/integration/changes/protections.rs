//! A protection, a field of the Defaults or a rotated Secret is undone only on purpose.

use std::fs;
use std::io::Write;
use std::process::{Command, Stdio};

use serde_json::{Value, json};

use crate::harness::{CommandOutput, Mesh, SecureMesh, command};

const LISTENER: &str = "{kind: Listener, name: web, bind: ':8080', protocol: http}";
const OPEN: &str = "{kind: VirtualHost, name: shop, domains: [shop.test], filters: [], \
                    routes: [to: '192.0.2.1:80']}";

fn closed() -> String {
    OPEN.replace(
        "[]",
        "[{authorize: {allow: [{client_ips: [192.0.2.0/24]}]}}]",
    )
}

fn stored(mesh: &Mesh, resource: &str) -> Value {
    let shown = mesh.skein(&["config", "get", resource, "-o", "json"]);
    shown.ok().json()["resource"].take()
}

fn is_closed(mesh: &Mesh) -> bool {
    stored(mesh, "VirtualHost/shop")["filters"].is_array()
}

#[test]
fn the_defaults_of_a_second_guide_are_refused_or_merged() {
    let mesh = Mesh::start(1);
    mesh.apply("{kind: Defaults, access_log: json, authorization: {default: deny}}");
    let second = "{kind: Defaults, acme: {email: ops@example.com}}";
    let refused = mesh.try_apply(second, &[]).exits(1);
    assert!(refused.stdout.contains("Defaults access_log"));
    assert!(refused.stderr.contains("--merge"), "{}", refused.stderr);
    mesh.skein(&["config", "delete", "Defaults/default"])
        .exits(1);

    mesh.try_apply(second, &["--merge"]).ok();
    let defaults = stored(&mesh, "Defaults/default");
    assert_eq!(defaults["authorization"], json!({"default": "deny"}));
    assert_eq!(defaults["access_log"], "json");
    assert_eq!(defaults["acme"]["email"], "ops@example.com");
    let again = mesh.try_apply(second, &["--merge"]).ok().stdout;
    assert!(again.contains("1 unchanged"), "{again}");

    // A document's own namespace outranks the flag.
    let other = "{kind: Service, namespace: bank, name: pay, keys: true}";
    mesh.apply(other);
    let labelled = other.replace("keys: true", "labels: {a: b}");
    mesh.try_apply(&labelled, &["--merge", "--namespace=shop"])
        .ok();
    assert_eq!(stored(&mesh, "Service/bank/pay")["keys"], true);
    mesh.try_apply(second, &["--merge", "--all-now"]).exits(2);
}

#[test]
fn pruning_fails_only_if_a_skipped_file_defines_what_it_would_delete() {
    let (mesh, dir) = (Mesh::start(1), tempfile::tempdir().unwrap());
    let path = |name: &str| dir.path().join(name);
    let prune = || {
        let files = dir.path().to_str().unwrap();
        mesh.skein(&[
            "apply",
            "-f",
            files,
            "--owner=git",
            "--prune",
            "--namespace=shop",
        ])
    };
    fs::write(path("a.yaml"), LISTENER).unwrap();
    fs::write(path("b.yaml"), OPEN).unwrap();
    fs::write(path("draft.txt"), OPEN.replace("shop", "blog")).unwrap();
    prune().ok();
    fs::rename(path("b.yaml"), path("b.yaml.txt")).unwrap();
    let refused = prune().exits(3).stderr;
    assert!(refused.contains("b.yaml.txt") && !refused.contains("draft.txt"));
    stored(&mesh, "VirtualHost/shop/shop");
    fs::remove_file(path("b.yaml.txt")).unwrap();
    assert!(prune().ok().stdout.contains("1 deleted"));
}

#[test]
fn a_rollback_past_the_last_change_keeps_secrets_and_protections() {
    let mesh = Mesh::start(1);
    let secret = |value: &str| format!("{{kind: Secret, name: db, values: {{password: {value}}}}}");
    let password = || stored(&mesh, "Secret/db")["values"].take();
    let rollback = |words: &[&str]| mesh.skein(&[&["config", "rollback"], words].concat());
    mesh.apply(&[LISTENER, OPEN, &secret("leaked")].join("\n---\n"));
    let leaked = password();
    mesh.apply(&secret("rotated"));
    let rotated = password();
    // The undo of the last change is exact, also by its number.
    rollback(&["1"]).ok();
    assert_eq!(password(), leaked);
    rollback(&[]).ok();
    mesh.apply(&closed());

    let refused = rollback(&["1"]).exits(3).stderr;
    assert!(is_closed(&mesh));
    let mut words = refused
        .split_whitespace()
        .skip_while(|it| *it != "--accept");
    let id = words.nth(1).expect(&refused);
    assert!(rollback(&["1", "--dry-run"]).ok().stdout.contains(id));
    let shown = rollback(&["1", "--accept", id]).ok().stdout;
    assert!(shown.contains("Secret/db keeps its current"), "{shown}");
    assert!(!is_closed(&mesh));
    assert_eq!(password(), rotated);

    rollback(&["1", "--restore-secret", "typo"]).exits(3);
    rollback(&["1", "--restore-secret", "db"]).ok();
    assert_eq!(password(), leaked);
}

#[test]
fn ending_a_rollout_that_added_a_protection_is_never_refused() {
    let mesh = Mesh::start(1);
    mesh.apply(&[LISTENER, OPEN].join("\n---\n"));
    let stage = || mesh.try_apply(&closed(), &["--confirm-within=1h"]).ok();
    stage();
    mesh.try_apply(OPEN, &["--all-now"]).ok();
    assert!(!is_closed(&mesh));
    stage();
    mesh.skein(&["rollout", "abort"]).ok();
    assert!(!is_closed(&mesh));

    // An aborted change does not make the one before it any less the last.
    let applied = mesh.try_apply(&closed(), &["-o", "json"]).ok().json();
    let before = (applied["config_revision"].as_u64().unwrap() - 1).to_string();
    let other = "{kind: Service, name: other}";
    mesh.try_apply(other, &["--confirm-within=1h"]).ok();
    mesh.skein(&["rollout", "abort"]).ok();
    mesh.skein(&["config", "rollback", &before]).ok();
    assert!(!is_closed(&mesh));
}

#[test]
fn a_terminal_asks_before_a_protection_is_lost() {
    let (mesh, dir) = (Mesh::start(1), tempfile::tempdir().unwrap());
    mesh.apply(&[LISTENER, &closed()].join("\n---\n"));
    fs::write(dir.path().join("open.yaml"), OPEN).unwrap();
    let (skein, endpoints) = (command().get_program().to_owned(), mesh.endpoints());
    let line = format!(
        "'{}' apply -f open.yaml --endpoints {endpoints}",
        skein.display()
    );
    for (answer, code) in [("n", 3), ("y", 0)] {
        let mut script = Command::new("script");
        script.args(["-qec", &line, "/dev/null"]).current_dir(&dir);
        let script = script.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut script = script.spawn().expect("script, of util-linux, is installed");
        let mut input = script.stdin.take().unwrap();
        writeln!(input, "{answer}").unwrap();
        let shown = CommandOutput::from(script.wait_with_output().unwrap()).exits(code);
        assert!(shown.stdout.contains("now allows"), "{}", shown.stdout);
        assert_eq!(is_closed(&mesh), answer == "n");
    }
}

#[test]
fn put_and_del_lose_no_protection_by_accident() {
    const KEY: &str = "/skein/config/default/VirtualHost/shop";
    let mesh = Mesh::start(1);
    mesh.apply(&[LISTENER, OPEN, "{kind: Defaults, max_request_body: 1MiB}"].join("\n---\n"));
    mesh.skein(&["put", KEY, &closed()]).ok();
    let refused = mesh.skein(&["put", KEY, OPEN]).exits(1).stderr;
    assert!(
        is_closed(&mesh) && refused.contains("now allows"),
        "{refused}"
    );
    let id = refused.split_whitespace().last().unwrap();
    mesh.skein(&["put", KEY, OPEN, "--accept", id]).ok();
    assert!(!is_closed(&mesh));

    // Retiring a site needs nothing.
    mesh.skein(&["del", KEY]).ok();
    mesh.skein(&["del", "/skein/config/default/Defaults/default"])
        .exits(1);
    let everything = ["del", "/skein/config/", "--prefix"];
    mesh.skein(&everything).exits(1);
    stored(&mesh, "Defaults/default");
    mesh.skein(&[&everything[..], &["--accept-impact"]].concat())
        .ok();
}

#[test]
fn a_script_undoes_the_first_version_only_with_yes() {
    let unconfirmed = Mesh::start(1);
    unconfirmed.try_apply(OPEN, &["--confirm-within=1h"]).ok();
    unconfirmed.skein(&["config", "rollback"]).ok();

    // The second mesh starts with a version of its own.
    for mesh in [&Mesh::start(1), &*SecureMesh::start(1)] {
        let rollback = |words: &[&str]| mesh.skein(&[&["config", "rollback"], words].concat());
        let first = mesh.try_apply(OPEN, &["-o", "json"]).ok().json();
        let before = (first["config_revision"].as_u64().unwrap() - 1).to_string();
        for words in [&[][..], &[&*before]] {
            let refused = rollback(words).exits(2).stderr;
            assert!(refused.contains("--yes"), "{refused}");
        }
        rollback(&["--dry-run"]).ok();

        // The undo of a later version may delete what that one added.
        mesh.apply("{kind: Service, name: other}");
        assert!(rollback(&[]).ok().stdout.contains("1 deleted"));
        stored(mesh, "VirtualHost/shop");
        rollback(&[&before, "--yes"]).ok();
        mesh.skein(&["config", "get", "VirtualHost/shop"]).exits(4);
    }
}

#[test]
fn a_deletion_is_reported_as_opening_access_only_if_it_does() {
    const OPENS: &str = "Access that this change opens";
    let mesh = Mesh::start(1);
    let delete = |resource| mesh.skein(&["config", "delete", resource]);
    let harmless = "{kind: Defaults, access_log: json, acme: {email: ops@example.com}}";
    mesh.apply(harmless);
    assert!(!delete("Defaults/default").ok().stderr.contains(OPENS));

    mesh.apply(&harmless.replace("email", "directory: 'https://ca.test/acme', email"));
    let refused = delete("Defaults/default").exits(1).stdout;
    assert!(refused.contains("Defaults acme"), "{refused}");
    let accepted = ["config", "delete", "Defaults/default", "--accept-impact"];
    mesh.skein(&accepted).ok();

    mesh.apply("{kind: KeyPolicy, name: shop, prefix: shop/, values: json}");
    mesh.skein(&["put", "shop/debug", "false"]).ok();
    let refused = delete("KeyPolicy/shop").exits(1).stdout;
    assert!(refused.contains("Fields that this change removes") && !refused.contains(OPENS));
    mesh.skein(&["del", "shop/debug"]).ok();
    assert!(!delete("KeyPolicy/shop").ok().stderr.contains(OPENS));

    mesh.apply("{kind: Service, name: api}");
    mesh.apply(&harmless.replace("json", "json, authorization: {default: deny}"));
    let refused = delete("Defaults/default").exits(1);
    assert!(refused.stdout.contains(OPENS), "{}", refused.stdout);
    assert!(refused.stderr.contains("would open access"));
}
