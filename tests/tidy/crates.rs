//! Dependencies between crates.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

use super::{assert_none, root};

/// The layer and family of every crate. A crate may depend only on lower layers, and on no other
/// family.
const LAYERS: &[(&str, u8, &str)] = &[
    ("atomic-file", 0, ""),
    ("base2histogram", 0, ""),
    ("http-head", 0, ""),
    ("model", 0, ""),
    ("lifecycle", 0, ""),
    ("line-diff", 0, ""),
    ("planted", 0, ""),
    ("telemetry", 0, ""),
    ("testkit", 0, ""),
    ("store-mvcc", 1, "store"),
    ("mesh-health", 1, "mesh"),
    ("mesh-report", 1, "mesh"),
    ("rollout", 1, ""),
    ("proxy-config", 1, "proxy"),
    ("proxy-balance", 1, "proxy"),
    ("http2-proto", 1, ""),
    ("store-api", 2, "store"),
    ("store-disk", 2, "store"),
    ("control-api", 2, ""),
    ("tls", 2, ""),
    ("rpc", 2, ""),
    ("proxy-dns", 2, "proxy"),
    ("service-local", 2, ""),
    ("service-netns", 3, "proxy"),
    ("service-settings", 3, ""),
    ("socket-store", 2, ""),
    ("import", 2, ""),
    ("xds-resources", 2, ""),
    ("xds-server", 3, ""),
    ("store-raft", 3, "store"),
    ("store-server", 3, "store"),
    ("store-client", 3, "store"),
    ("mesh-gossip", 3, "mesh"),
    ("mesh-identity", 3, "mesh"),
    ("proxy-client", 3, "proxy"),
    ("proxy-secrets", 3, "proxy"),
    ("proxy-http3", 3, "proxy"),
    ("mesh-link", 4, "mesh"),
    ("proxy-acme", 4, "proxy"),
    ("proxy-filters", 4, "proxy"),
    ("proxy-trace", 4, "proxy"),
    ("proxy-wasm", 5, "proxy"),
    ("proxy-server", 6, "proxy"),
    ("dashboard", 6, ""),
    ("admin", 7, ""),
    ("cli-base", 7, ""),
    ("cli-observe", 8, ""),
    ("cli-trust", 8, ""),
    ("cli-workload", 8, ""),
    ("node-base", 8, ""),
    ("cli-demo", 9, ""),
    ("cli-store", 9, ""),
    ("node-trust", 9, ""),
    ("node-config", 10, ""),
    ("node-mesh", 10, ""),
    ("cli-config", 11, ""),
    ("node-proxy", 11, ""),
    ("cli-migrate", 12, ""),
    ("node-services", 12, ""),
    ("node-xds", 12, ""),
    ("node-agents", 13, ""),
    ("node-observe", 13, ""),
    ("node-api", 14, ""),
    ("node", 15, ""),
    ("cli-node", 16, ""),
    ("skein", 17, ""),
    ("bench", 17, ""),
    ("simulated-agents", 17, ""),
    ("jepsen", 17, ""),
    ("released-clients", 17, ""),
    ("tidy", 17, ""),
];

/// The layer of the crates that do no I/O.
const PURE_LAYER: u8 = 1;

/// The allowed dependencies within a layer.
const SAME_LAYER: &[(&str, &str)] = &[
    ("rpc", "tls"),
    ("store-api", "rpc"),
    ("control-api", "rpc"),
    ("store-server", "store-raft"),
    ("store-client", "mesh-identity"),
    ("proxy-balance", "proxy-config"),
    ("proxy-balance", "mesh-health"),
];

/// The allowed dependencies between families: the proxy reads the health view and fills in reports,
/// and the store's client renews a login.
const ACROSS_FAMILIES: &[(&str, &str)] = &[
    ("proxy-balance", "mesh-health"),
    ("proxy-server", "mesh-health"),
    ("proxy-server", "mesh-report"),
    ("store-client", "mesh-identity"),
];

/// Third-party engines, and the only crate that may depend on each.
const ENGINES: &[(&str, &str)] = &[
    ("openraft", "store-raft"),
    ("sled", "store-disk"),
    ("bincode", "store-disk"),
    ("chitchat", "mesh-gossip"),
    ("hickory-resolver", "proxy-dns"),
    ("rustls", "tls"),
    ("tokio-rustls", "tls"),
    ("rustls-webpki", "tls"),
    ("instant-acme", "proxy-acme"),
    ("quinn", "proxy-http3"),
    ("quinn-proto", "proxy-http3"),
    ("h3", "proxy-http3"),
    ("similar", "line-diff"),
    ("wasmi", "proxy-wasm"),
    ("opentelemetry-proto", "proxy-trace"),
];

/// Crates that would bring sockets, clocks or threads into a pure crate.
const IMPURE: &[&str] = &["tokio", "hyper", "tonic", "socket2", "rustix"];

fn cargo(arguments: &str) -> String {
    let output = Command::new(env!("CARGO"))
        .args(arguments.split(' '))
        .current_dir(root())
        .output()
        .expect("cargo runs");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stderr}");
    String::from_utf8(output.stdout).unwrap()
}

/// The normal dependencies of every workspace crate.
fn dependencies() -> BTreeMap<String, Vec<String>> {
    let metadata = cargo("metadata --no-deps --offline --format-version=1");
    let metadata: serde_json::Value = serde_json::from_str(&metadata).unwrap();
    let name = |item: &serde_json::Value| item["name"].as_str().unwrap().to_owned();
    let packages = metadata["packages"].as_array().unwrap();
    packages
        .iter()
        .map(|package| {
            let all = package["dependencies"].as_array().unwrap();
            let normal = all.iter().filter(|dependency| dependency["kind"].is_null());
            (name(package), normal.map(name).collect())
        })
        .collect()
}

fn layer_and_family(name: &str) -> Option<(u8, &'static str)> {
    let entry = LAYERS.iter().find(|entry| entry.0 == name);
    entry.map(|&(_, layer, family)| (layer, family))
}

#[test]
fn dependencies_point_down_and_stay_within_a_family() {
    let mut violations = Vec::new();
    for (name, dependencies) in &dependencies() {
        let Some((layer, family)) = layer_and_family(name) else {
            violations.push(format!("{name} has no layer; add it to LAYERS"));
            continue;
        };
        for other in dependencies {
            let Some((other_layer, other_family)) = layer_and_family(other) else {
                continue;
            };
            let pair = (name.as_str(), other.as_str());
            if other_layer > layer || (other_layer == layer && !SAME_LAYER.contains(&pair)) {
                violations.push(format!(
                    "{name} (layer {layer}) may not use {other} (layer {other_layer})"
                ));
            }
            let crosses = !family.is_empty() && !other_family.is_empty() && family != other_family;
            if crosses && !ACROSS_FAMILIES.contains(&pair) {
                violations.push(format!("{name} and {other} are in different families"));
            }
        }
    }
    assert_none(&violations);
}

#[test]
fn each_engine_is_used_by_one_crate_and_pure_crates_do_no_io() {
    let mut violations = Vec::new();
    for (name, dependencies) in &dependencies() {
        let is_pure = layer_and_family(name).is_some_and(|(layer, _)| layer == PURE_LAYER);
        for dependency in dependencies {
            let engine = ENGINES.iter().find(|(engine, _)| engine == dependency);
            // The load generator is an external client, not part of the product.
            if let Some((_, owner)) = engine
                && name != owner
                && name != "bench"
            {
                violations.push(format!("{name} uses {dependency}; only {owner} may"));
            }
            if is_pure && IMPURE.contains(&dependency.as_str()) {
                violations.push(format!("{name} is pure, but uses {dependency}"));
            }
        }
    }
    assert_none(&violations);
}

/// The packages that a build selects, each with its features.
fn packages(selection: &str) -> BTreeSet<String> {
    let tree = cargo(&format!(
        "tree --locked --prefix=none --format={{p}}:{{f}} {selection}"
    ));
    tree.lines().map(|line| line.replace(" (*)", "")).collect()
}

#[test]
fn the_demo_and_the_tests_share_one_build() {
    let (demo, tests) = (packages("-p skein -e no-dev"), packages("--workspace"));
    assert!(demo.len() > 100, "{demo:?}");
    let violation = |it| format!("{it} has more features in the tests; list them in Cargo.toml");
    assert_none(&Vec::from_iter(demo.difference(&tests).map(violation)));
}
