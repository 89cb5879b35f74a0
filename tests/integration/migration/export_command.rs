//! The sources, streams and exit codes of `skein export envoy`.

use crate::harness::Mesh;
use crate::harness::skein::{CommandOutput, skein_with_input};

const SHOP: &str = "\
kind: VirtualHost
name: shop
domains: [shop.test]
routes:
  - to: web
---
kind: Cluster
name: web
endpoints: [\"127.0.0.1:1\"]
---
kind: Listener
name: edge
nodes: { role: envoy }
bind: \":8080\"
protocol: http
";

const SELECTED: [&str; 4] = ["export", "envoy", "--label", "role=envoy"];

fn export(config: &str, flags: &[&str]) -> CommandOutput {
    let command = [&SELECTED[..], &["-f", "-"], flags].concat();
    skein_with_input(&command, config.as_bytes())
}

#[test]
fn the_mesh_and_its_files_give_the_same_export() {
    let mesh = Mesh::start(1);
    mesh.apply(SHOP);
    let stored = mesh.skein(&SELECTED).ok();
    assert!(stored.stdout.contains("shop.test"), "{}", stored.stdout);
    assert_eq!(stored.stdout, export(SHOP, &[]).ok().stdout);
    let unselected = mesh.skein(&["export", "envoy"]).ok();
    assert!(!unselected.stdout.contains("shop.test"));
    let note = "excluded: Listener/edge";
    assert!(unselected.stderr.contains(note) && !stored.stderr.contains(note));
}

#[test]
fn forwarded_headers_are_removed_by_default() {
    let exported = export(SHOP, &[]).ok();
    assert!(exported.stdout.contains("early_header_mutation"));
}

#[test]
fn refused_traffic_is_reported_and_needs_allow_partial() {
    let users = "users: { ann: '{SHA}W6ph5Mm5Pz8GgiULbPgzG37mj9g=' }";
    let config = format!("{SHOP}filters: [{{ basic_auth: {{ {users} }} }}]\n");
    let partial = export(&config, &[]).exits(3);
    let line = "refused: Listener/edge: filters[basic_auth].users: it needs credentials";
    assert!(partial.stderr.contains(line), "{}", partial.stderr);
    assert!(partial.stdout.contains("status: 503") && !partial.stdout.contains("W6ph"));

    let report = export(&config, &["--allow-partial", "-o", "json"])
        .ok()
        .json();
    assert_eq!(report["complete"], false);
    assert_eq!(report["findings"][0]["refuses"], true);
    assert!(report["config"]["static_resources"]["listeners"].is_array());

    let complete = export(&config, &["--include-secrets"]).ok();
    assert!(complete.stdout.contains("W6ph") && !complete.stdout.contains("status: 503"));
}

#[test]
fn an_invalid_config_gives_an_error_and_no_export() {
    let output = export(
        &SHOP.replace("to: web", "to: missing"),
        &["--allow-partial"],
    )
    .exits(3);
    assert!(output.stderr.contains("missing"), "{}", output.stderr);
    assert_eq!(output.stdout, "");
}
