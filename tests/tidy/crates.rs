//! Dependencies between crates.

use std::collections::BTreeMap;
use std::path::Path;

use super::{assert_none, cargo, root};

/// The folders of `crates/`, and the other groups that each may use.
const GROUPS: &[(&str, &[&str])] = &[
    ("base", &[]),
    ("store", &["base"]),
    ("mesh", &["base"]),
    ("proxy", &["base"]),
    ("services", &["base", "proxy"]),
    ("formats", &["base", "proxy"]),
    (
        "node",
        &["base", "store", "mesh", "proxy", "services", "formats"],
    ),
    (
        "cli",
        &["base", "store", "mesh", "proxy", "services", "formats"],
    ),
];

/// The crates that users name by path, and their groups. They stay directly in `crates/`.
const PUBLIC: &[(&str, &str)] = &[
    ("control-api", "base"),
    ("skein", "cli"),
    ("store-api", "store"),
    ("store-client", "store"),
    ("tls", "base"),
];

/// Further dependencies that are allowed. Each side is a crate or a group.
const EXCEPTIONS: &[(&str, &str)] = &[
    ("proxy", "mesh-health"),
    ("proxy", "mesh-report"),
    ("store-client", "mesh-identity"),
    ("cli-node", "node"),
    ("cli-observe", "dashboard"),
];

/// The crates that do no I/O.
const PURE: &[&str] = &[
    "http-head",
    "http2-proto",
    "key-document",
    "mesh-health",
    "mesh-report",
    "model",
    "proxy-balance",
    "proxy-config",
    "proxy-inspect",
    "proxy-syntax",
    "rollout",
    "store-mvcc",
];

/// Third-party engines, and the only crate that may depend on each.
const ENGINES: &[(&str, &str)] = &[
    ("openraft", "store-raft"),
    ("sled", "store-disk"),
    ("bincode", "store-disk"),
    ("chitchat", "mesh-gossip"),
    ("hickory-proto", "proxy-dns"),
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

/// A crate below `crates/`.
struct Crate {
    group: &'static str,
    /// Without those of its tests.
    dependencies: Vec<String>,
}

/// The group of the crate whose manifest is at `path` below `crates/`.
fn group_of(name: &str, path: &Path) -> &'static str {
    let own = Path::new(name).join("Cargo.toml");
    let group = match PUBLIC.iter().find(|(public, _)| *public == name) {
        Some((_, group)) => (path == own).then_some(*group),
        None => GROUPS
            .iter()
            .map(|(group, _)| *group)
            .find(|group| path == Path::new(group).join(&own)),
    };
    group.unwrap_or_else(|| panic!("{name} is in the wrong folder; see ARCHITECTURE.md"))
}

/// The crates by name, except `shared-features`, which has no code.
fn all() -> BTreeMap<String, Crate> {
    let metadata = cargo("metadata --no-deps --offline --format-version=1");
    let metadata: serde_json::Value = serde_json::from_str(&metadata).unwrap();
    let name = |item: &serde_json::Value| item["name"].as_str().unwrap().to_owned();
    let mut crates = BTreeMap::new();
    for package in metadata["packages"].as_array().unwrap() {
        let manifest = Path::new(package["manifest_path"].as_str().unwrap());
        if let Ok(path) = manifest.strip_prefix(root().join("crates")) {
            let group = group_of(&name(package), path);
            let all = package["dependencies"].as_array().unwrap().iter();
            let dependencies = all.filter(|it| it["kind"] != "dev").map(name).collect();
            crates.insert(
                name(package),
                Crate {
                    group,
                    dependencies,
                },
            );
        }
    }
    crates.remove("shared-features").expect("it is listed");
    crates
}

fn may_use(crates: &BTreeMap<String, Crate>, user: &str, used: &str) -> bool {
    let (from, to) = (crates[user].group, crates[used].group);
    from == to
        || GROUPS
            .iter()
            .any(|(group, below)| *group == from && below.contains(&to))
        || EXCEPTIONS
            .iter()
            .any(|(left, right)| [user, from].contains(left) && [used, to].contains(right))
}

#[test]
fn each_group_uses_only_the_groups_below_it() {
    let crates = all();
    assert!(!may_use(&crates, "cli-config", "node-config"));
    assert!(!may_use(&crates, "proxy-server", "store-client"));

    let mut violations = Vec::new();
    for (name, user) in &crates {
        for used in &user.dependencies {
            if crates.contains_key(used) && !may_use(&crates, name, used) {
                let (from, to) = (user.group, crates[used].group);
                violations.push(format!("{name} ({from}) may not use {used} ({to})"));
            }
            if used == "cli-node" && name != "skein" {
                violations.push(format!("{name} uses the node's crates through {used}"));
            }
        }
    }
    assert_none(&violations);
}

#[test]
fn the_architecture_lists_each_crate_in_its_group() {
    let page = std::fs::read_to_string(root().join("ARCHITECTURE.md")).unwrap();
    let mut violations = Vec::new();
    for (name, Crate { group, .. }) in all() {
        let mut sections = page.split("\n### ");
        let section = sections.find(|it| it.starts_with(&format!("`{group}`")));
        let mut cells = section
            .unwrap()
            .lines()
            .filter_map(|row| row.split('|').nth(1));
        if !cells.any(|cell| cell.contains(&format!("`{name}`"))) {
            violations.push(format!(
                "ARCHITECTURE.md does not list {name} under {group}"
            ));
        }
    }
    assert_none(&violations);
}

#[test]
fn each_engine_is_used_by_one_crate_and_pure_crates_do_no_io() {
    let (crates, mut violations) = (all(), Vec::new());
    for (name, user) in &crates {
        for used in user.dependencies.iter().map(String::as_str) {
            if let Some((_, owner)) = ENGINES.iter().find(|(engine, _)| *engine == used)
                && name != owner
            {
                violations.push(format!("{name} uses {used}; only {owner} may"));
            }
            let is_impure =
                IMPURE.contains(&used) || (crates.contains_key(used) && !PURE.contains(&used));
            if is_impure && PURE.contains(&name.as_str()) {
                violations.push(format!("{name} is pure, but uses {used}"));
            }
        }
    }
    assert_none(&violations);
}
