//! Rolling upgrades and downgrades of a mesh that was set up manually.
//!
//! The test needs a second build. `tests/compat/two-versions` makes one that differs only in its
//! version.

use std::path::PathBuf;

use model::Version;

use crate::harness::{Mesh, Node, Upstream, Writers, get, real_timeouts, until};

const NOW: Version = Version::CURRENT;
const NEXT: Version = Version {
    minor: NOW.minor + 1,
    ..NOW
};

/// Waits until all nodes report this cluster version and downgrade state.
fn wait_for_version(mesh: &Mesh, version: Version, downgrade: bool) {
    let version = version.to_string();
    until(&format!("the mesh is at {version}"), || {
        mesh.running().all(|node| {
            node.overview().is_some_and(|status| {
                status["cluster_version"] == version && status["downgrade"] == downgrade
            })
        })
    });
}

/// Restarts each node with another build, the leader last, and changes the config after each.
fn replace_all(mesh: &mut Mesh, writers: &Writers, start: impl Fn(&mut Node), upstream: &Upstream) {
    let leader = mesh.leader();
    for index in [leader + 1, leader + 2, leader].map(|index| index % 3) {
        assert!(mesh.nodes[index].stop().success());
        writers.wait_for(100);
        start(&mut mesh.nodes[index]);
        mesh.wait_formed();
        apply(mesh, &format!("round-{index}"), upstream);
        writers.wait_for(100);
    }
}

/// Applies a route for `path`, and asserts that all nodes serve it.
fn apply(mesh: &Mesh, path: &str, upstream: &Upstream) {
    mesh.apply(&format!(
        "kind: Listener\nname: web\nbind: \":8080\"\nprotocol: http\n\
         ---\nkind: VirtualHost\nname: all\ndomains: [\"*\"]\n\
         routes: [{{ match: {{ path: /{path} }}, to: one }}]\n\
         ---\nkind: Cluster\nname: one\nendpoints: [\"{}\"]\n",
        upstream.address
    ));
    for address in mesh.addresses(8080) {
        let response = get(address, "any", &format!("/{path}")).expect("a response");
        assert_eq!(response.status, 200, "{}", response.body);
    }
}

#[test]
#[ignore = "needs a second build: tests/compat/two-versions makes it and runs this"]
fn a_rolling_upgrade_and_downgrade_lose_no_write() {
    real_timeouts();
    let next = std::env::var_os("SKEIN_NEXT").expect("SKEIN_NEXT names the next build");
    let (now, next) = (NOW.to_string(), PathBuf::from(next));
    let mut mesh = Mesh::start(3);
    let upstream = Upstream::start("one", (mesh.subnet.ip(9), 0));
    wait_for_version(&mesh, NOW, false);
    apply(&mesh, "before", &upstream);
    let writers = Writers::start(&mesh);
    writers.wait_for(100);

    replace_all(&mut mesh, &writers, |node| node.start_as(&next), &upstream);
    wait_for_version(&mesh, NEXT, false);
    let too_old = mesh.skein(&["downgrade", "validate", "0.0"]).exits(2);
    assert!(
        too_old.stderr.contains("one minor version"),
        "{}",
        too_old.stderr
    );
    let nothing = mesh.skein(&["downgrade", "cancel"]).exits(3);
    assert!(nothing.stderr.contains("in progress"), "{}", nothing.stderr);

    // An older build cannot open its store while the cluster version is newer. It keeps proxying
    // and reports the error.
    assert!(mesh.nodes[0].stop().success());
    mesh.nodes[0].start();
    let message = format!("this node runs version {NOW}, but the cluster version is {NEXT}");
    until("the older build reports the version error", || {
        let own = mesh.nodes[0].status_of("n1");
        own.is_some_and(|own| {
            own["store_error"]
                .as_str()
                .unwrap_or_default()
                .contains(&message)
        })
    });
    let response = get(mesh.nodes[0].address(8080), "any", "/").expect("a response");
    assert_eq!(response.status, 404, "{}", response.body);
    assert_eq!(mesh.nodes[0].stop().code(), Some(1));
    mesh.nodes[0].start_as(&next);
    mesh.wait_formed();

    mesh.skein(&["downgrade", "validate", &now]).ok();
    wait_for_version(&mesh, NEXT, false);
    let enabled = mesh
        .skein(&["downgrade", "enable", &now, "-o", "json"])
        .ok()
        .json();
    assert_eq!(
        (&enabled["from"], &enabled["target"]),
        (&NEXT.to_string().into(), &now.as_str().into())
    );
    wait_for_version(&mesh, NOW, true);
    mesh.skein(&["downgrade", "cancel"]).ok();
    wait_for_version(&mesh, NEXT, false);
    mesh.skein(&["downgrade", "enable", &now]).ok();
    wait_for_version(&mesh, NOW, true);
    replace_all(&mut mesh, &writers, Node::start, &upstream);
    wait_for_version(&mesh, NOW, false);
    writers.end(&mesh.nodes[0]);
}
