//! What each of the usual Cargo commands compiles.

use std::collections::BTreeSet;

use super::{assert_none, cargo};

/// The packages that a build selects, each with its features.
fn packages(selection: &str) -> BTreeSet<String> {
    let tree = cargo(&format!(
        "tree --locked --prefix=none --format={{p}}:{{f}} {selection}"
    ));
    tree.lines().map(|line| line.replace(" (*)", "")).collect()
}

#[test]
fn the_demo_and_the_tests_of_single_crates_share_the_build_of_the_workspace() {
    let (workspace, mut violations) = (packages("--workspace"), Vec::new());
    // The first is the demo's. Checking every crate would take half a minute.
    for selection in [
        "-e no-dev",
        "-p skein",
        "-p proxy-server",
        "-p proxy-config",
        "-p store-raft",
    ] {
        let selected = packages(selection);
        assert!(selected.len() > 100, "{selected:?}");
        for package in selected.difference(&workspace) {
            let (name, _) = package.rsplit_once(':').unwrap();
            let wanted = workspace.iter().filter(|it| it.starts_with(name));
            violations.push(format!(
                "`cargo tree {selection}` has {package}; add {:?} to shared-features",
                Vec::from_iter(wanted)
            ));
        }
    }
    assert_none(&violations);
}

#[track_caller]
fn assert_absent(selection: &str, names: &[&str]) {
    let is_listed = |package: &String| package.split([' ', ':', ',']).any(|it| names.contains(&it));
    assert_none(&Vec::from_iter(
        packages(selection).into_iter().filter(is_listed),
    ));
}

#[test]
fn the_installed_binary_has_no_test_support() {
    assert_absent(
        "-e no-dev -p skein",
        &[
            "shared-features",
            "testkit",
            "test-util",
            "simulation",
            "envoy-types",
        ],
    );
}

#[test]
fn the_installed_binary_maps_http2_errors_to_grpc_codes() {
    // tonic does that only with this feature, which the tests always have.
    for features in ["--features=node", "--no-default-features"] {
        let packages = packages(&format!("-e no-dev -p skein {features}"));
        let tonic = packages.iter().find(|it| it.starts_with("tonic v"));
        assert!(tonic.unwrap().contains("server"), "{tonic:?}");
    }
}

#[test]
fn the_rust_client_is_light_and_changes_nothing_in_its_program() {
    const CRATES_MAX: usize = 126;
    let client = "-e normal -p store-client";
    let unwanted = [
        "rpc",
        "server",
        "sd-notify",
        "prometheus-client",
        "preserve_order",
    ];
    assert_absent(client, &unwanted);
    // A crate that macros also use may be listed with two sets of features.
    let packages = packages(client);
    let crates = packages.iter().filter_map(|it| it.rsplit_once(':'));
    let crates = BTreeSet::from_iter(crates.map(|(name, _)| name));
    assert!(
        (100..=CRATES_MAX).contains(&crates.len()),
        "{}: {crates:?}",
        crates.len()
    );
}

#[test]
fn the_light_client_keeps_the_modules_that_it_re_exports() {
    // Tests are built with every feature, so they would not miss a module.
    let source = include_str!("../../crates/store-api/src/generated/etcdserverpb.rs");
    let lines = Vec::from_iter(source.lines());
    let modules = Vec::from_iter(lines.windows(2).filter(|it| it[1].starts_with("pub mod ")));
    assert!(modules.iter().any(|it| it[1].contains("kv_server")));
    for module in modules {
        assert!(!module[0].contains("cfg("), "{module:?}");
    }
}

#[test]
fn the_client_crates_bring_no_part_of_the_store_or_the_proxy() {
    let clients = "-e no-dev -p store-client -p store-api -p control-api";
    assert_absent(clients, &["store-mvcc", "store-disk", "proxy-config"]);
}
