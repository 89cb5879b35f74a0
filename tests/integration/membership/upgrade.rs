//! Rolling upgrades and downgrades of a mesh that was set up manually.
//!
//! Each test needs other builds. `tests/compat/two-versions` makes one that differs only in its
//! version; `tests/compat/upgrade-from-0.1.sh` builds the releases.

use std::path::{Path, PathBuf};
use std::process::Command;

use model::Version;

use crate::harness::{
    Authority, Mesh, Node, Traffic, Upstream, Writers, get, real_timeouts, until,
};

const NOW: Version = Version::CURRENT;
const NEXT: Version = Version {
    minor: NOW.minor + 1,
    ..NOW
};

fn version_of(binary: &Path) -> Version {
    let output = Command::new(binary).arg("--version").output().unwrap();
    let line = String::from_utf8(output.stdout).unwrap();
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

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

fn starts_as(binary: &Path) -> impl Fn(&mut Node) {
    |node| node.start_as(binary)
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

    replace_all(&mut mesh, &writers, starts_as(&next), &upstream);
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

/// A config with a Secret, and a cluster whose second endpoint fails its health checks.
fn apply_probed(mesh: &Mesh, upstreams: &[Upstream; 2], round: usize) {
    let pair = Authority::new(mesh.dir.path(), "ca").issue("site", &[mesh.nodes[0].ip]);
    let (secret, [good, bad]) = (
        pair.secret("site"),
        upstreams.each_ref().map(|it| it.address),
    );
    mesh.apply(&format!(
        "{secret}\n---\n\
         {{kind: Listener, name: tls, bind: ':8443', protocol: http, tls: {{certificates: [site]}}}}\n---\n\
         {{kind: Listener, name: web, bind: ':8080', protocol: http}}\n---\n\
         {{kind: VirtualHost, name: all, domains: ['*'], routes: [\
            {{match: {{path: /probed}}, to: probed-{round}}}, {{to: good}}]}}\n---\n\
         {{kind: Cluster, name: good, endpoints: ['{good}']}}\n---\n\
         {{kind: Cluster, name: probed-{round}, endpoints: ['{good}', '{bad}'], probe: {{tcp: true, every: 200ms}}}}"
    ));
    until("every node has all three health reports", || {
        mesh.running().all(|node| {
            let explain = ["explain", "http://any:8080/probed", "-o", "json"];
            let explained = node.skein(&explain).ok().json();
            let endpoints = explained["chosen"]["targets"][0]["endpoints"].as_array();
            let reports =
                |it: &serde_json::Value| it["health"]["unhealthy_by"].as_array().map(Vec::len);
            endpoints.unwrap().iter().any(|it| reports(it) == Some(3))
        })
    });
}

#[test]
#[ignore = "needs the releases: tests/compat/upgrade-from-0.1.sh builds them and runs this"]
fn a_mesh_is_upgraded_through_every_release_and_downgraded_under_traffic() {
    real_timeouts();
    let releases = std::env::var_os("SKEIN_RELEASES");
    let releases = releases.expect("SKEIN_RELEASES lists a binary of each release, oldest first");
    let mut builds: Vec<PathBuf> = std::env::split_paths(&releases).collect();
    builds.push(crate::harness::skein::binary());
    let mut mesh = Mesh::prepare(3);
    mesh.nodes.iter_mut().for_each(starts_as(&builds[0]));
    mesh.wait_formed();
    wait_for_version(&mesh, Version::FIRST, false);
    let mut upstreams = ["good", "bad"].map(|name| Upstream::start(name, (mesh.subnet.ip(9), 0)));
    upstreams[1].die();
    apply_probed(&mesh, &upstreams, 0);
    let writers = Writers::start(&mesh);

    let mut round = 0;
    let mut replace_each = |mesh: &mut Mesh, binary: &Path| {
        let leader = mesh.leader();
        for index in [leader + 1, leader + 2, leader].map(|index| index % 3) {
            let others = [1, 2].map(|step| mesh.nodes[(index + step) % 3].address(8080));
            let [http1, http2] =
                Traffic::start_at_restarting_node(mesh.nodes[index].address(8080), "any");
            let traffic = [http1, http2, Traffic::start(&others, "any")];
            traffic.iter().for_each(|it| it.wait_for(10));
            assert!(mesh.nodes[index].stop().success());
            writers.wait_for(100);
            mesh.nodes[index].start_as(binary);
            mesh.wait_formed();
            round += 1;
            apply_probed(mesh, &upstreams, round);
            for traffic in traffic {
                traffic.wait_for(10);
                traffic.stop_without_failures();
            }
        }
        wait_for_version(mesh, version_of(binary), false);
    };
    for newer in &builds[1..] {
        replace_each(&mut mesh, newer);
    }
    for older in builds.iter().rev().skip(1) {
        let version = version_of(older);
        mesh.skein(&["downgrade", "enable", &version.to_string()])
            .ok();
        wait_for_version(&mesh, version, true);
        replace_each(&mut mesh, older);
    }
    writers.end(&mesh.nodes[0]);
}
