//! Config kept in files: round trips, preconditions, drift checks and warnings.

use std::fs;

use rcgen::SanType;
use serde_json::json;

use crate::harness::{Authority, Mesh};

const EVERY_OTHER_KIND: &str = "
- {kind: Defaults, route_timeout: 20s}
- {kind: RolloutPolicy, bake: 5s}
- {kind: Listener, name: web, bind: ':8443', protocol: http, tls: {certificates: [shop]}}
- {kind: VirtualHost, name: shop, domains: [shop.test], routes: [{to: team/no}]}
- {kind: Cluster, namespace: team, name: 'no', endpoints: ['127.0.0.1:81']}
- {kind: Service, name: cart}
- {kind: Authorization, name: cart, service: cart, allow: [{from: ['*']}]}
- {kind: Segment, name: inner, namespaces: [team]}
";

fn secret(mesh: &Mesh, host: &str) -> String {
    let pair = Authority::new(mesh.dir.path(), "ca").issue_with(host, &[], |it| {
        it.subject_alt_names = vec![SanType::DnsName(host.try_into().expect("a DNS name"))];
    });
    pair.secret("shop")
}

fn cluster(name: &str, port: u16) -> String {
    format!("- {{kind: Cluster, namespace: shop, name: {name}, endpoints: ['127.0.0.1:{port}']}}\n")
}

#[test]
fn an_export_applies_without_a_change_and_a_wrong_certificate_is_reported() {
    let mesh = Mesh::start(1);
    let module = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../config-examples/plugins/showcase/showcase.wasm"
    );
    mesh.skein(&["plugin", "add", "showcase", module]).ok();
    let config = format!("{EVERY_OTHER_KIND}- {}", secret(&mesh, "shop.test"));
    let first = mesh
        .try_apply(&config, &["--owner", "git", "-o", "json"])
        .ok()
        .json();
    assert_eq!(first["warnings"], json!([]));
    let apply =
        |text: &str| mesh.skein_with_input(&["apply", "-f", "-", "-o", "json"], text.as_bytes());
    for (command, count) in [
        (&["export"][..], 10),
        (&["get", "Secret/shop"], 1),
        (&["get", "Cluster/team/no"], 1),
    ] {
        for format in ["text", "json", "yaml"] {
            let printed = mesh.skein(&[&["config"], command, &["-o", format]].concat());
            let again = apply(&printed.ok().stdout).ok().json();
            assert_eq!(again["summary"]["unchanged"], count, "{command:?} {format}");
            assert_eq!(again["config_revision"], first["config_revision"]);
        }
    }
    let redacted = mesh.skein(&["config", "show", "--full"]).ok().stdout;
    let refusal = apply(&redacted).exits(3).stderr;
    assert!(refusal.contains("the key was left out"), "{refusal}");

    let problem = "VirtualHost/shop: domains[0]: no certificate of Listener/web covers `shop.test`";
    assert!(!mesh.skein(&["doctor"]).stdout.contains(problem));
    let report = apply(&secret(&mesh, "other.test")).ok().json();
    let warning = &report["warnings"][0];
    assert!(warning.to_string().contains(problem), "{report}");
    assert_eq!(
        (&warning["file"], &warning["line"]),
        (&json!("-"), &json!(1))
    );
    let findings = mesh.skein(&["doctor"]).stdout;
    assert!(findings.contains(problem), "{findings}");
    assert_eq!(apply(&cluster("a", 81)).ok().json()["warnings"], json!([]));
}

#[test]
fn one_of_several_edits_of_a_revision_wins_and_a_reader_sees_the_drift() {
    let mesh = &Mesh::start(1);
    mesh.try_apply(&cluster("a", 81), &["--owner", "git"]).ok();
    let read = mesh.skein(&["config", "get", "Cluster/shop/a", "-o", "json"]);
    let revision = read.ok().json()["mod_revision"].to_string();
    let guard = &["--if-revision", &revision];
    mesh.try_apply(&cluster("b", 81), &["--owner", "git"]).ok();
    let prune = [&guard[..], &["--owner", "git", "--prune"]].concat();
    let refusal = mesh.try_apply(&cluster("a", 81), &prune).exits(3).stderr;
    assert!(
        refusal.contains("Cluster/shop/b: it was created"),
        "{refusal}"
    );
    let mut results = std::thread::scope(|scope| {
        let edit =
            |port| scope.spawn(move || (mesh.try_apply(&cluster("a", port), guard).code, port));
        [82, 83, 84].map(edit).map(|it| it.join().unwrap())
    });
    results.sort_unstable();
    assert_eq!(results.map(|(code, _)| code), [0, 3, 3]);

    let run = |line: &str| mesh.skein(&Vec::from_iter(line.split(' ')));
    for line in [
        "user add root --new-password r00t",
        "user grant-role root root",
        "user add ci --new-password s3cret",
        "role add reader",
        "role grant-permission reader read /skein/config/shop/ --prefix",
        "user grant-role ci reader",
        "auth enable",
    ] {
        run(line).ok();
    }
    let file = mesh.dir.path().join("a.yaml");
    fs::write(&file, cluster("a", results[0].1)).unwrap();
    let diff = format!(
        "config diff --user ci:s3cret --exit-code -f {}",
        file.display()
    );
    run(&diff).ok();
    run(&format!("{diff} --prune")).exits(1);
    let drift = run(&format!("{diff} --prune --owner git --namespace shop"))
        .exits(5)
        .stdout;
    assert!(drift.contains("deleted    Cluster/shop/b"), "{drift}");
}
