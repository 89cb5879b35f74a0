//! Health checks of many clusters do not disturb the store, and gossip carries only changes.
//!
//! `SKEIN_PROBED_CLUSTERS=10000` runs it at full size.

use std::fmt::Write;

use crate::harness::{Mesh, Node, Upstream, real_timeouts, run_alone, until};

const CLUSTERS: usize = 300;

/// Clusters applied in one transaction.
const BATCH: usize = 1000;

/// With three nodes, each probes every endpoint.
const NODES: usize = 3;

fn cluster_count() -> usize {
    let given = std::env::var("SKEIN_PROBED_CLUSTERS");
    given.map_or(CLUSTERS, |count| count.parse().expect("a number"))
}

fn terms(mesh: &Mesh) -> Vec<f64> {
    let term = |node: &Node| node.metric("skein_raft_term ");
    mesh.running().map(term).collect()
}

fn wait_for_metric(mesh: &Mesh, metric: &str, expected: usize) {
    for node in mesh.running() {
        until(&format!("{metric} is {expected} on {}", node.name), || {
            node.metric(metric) == expected as f64
        });
    }
}

/// Waits until each node has written this many reports, and decoded those of its peers.
fn wait_for_reports(mesh: &Mesh, count: usize) {
    wait_for_metric(mesh, "skein_gossip_reports_written_total", count);
    let of_peers = count * (NODES - 1);
    wait_for_metric(mesh, "skein_gossip_reports_decoded_total", of_peers);
}

#[test]
fn many_probed_clusters_converge_without_an_election() {
    real_timeouts();
    run_alone();
    let count = cluster_count();
    let mesh = Mesh::start(NODES);
    let start = |last: u8| Upstream::start("app", (mesh.subnet.ip(last), 8000));
    let mut upstreams: Vec<Upstream> = (101..111).map(start).collect();
    mesh.wait_synced();
    let before = terms(&mesh);
    assert!(before.iter().all(|term| *term > 0.0), "{before:?}");

    for batch in Vec::from_iter(0..count).chunks(BATCH) {
        let mut yaml = String::new();
        for number in batch {
            let endpoint = upstreams[number % upstreams.len()].address;
            writeln!(
                yaml,
                "---\n{{kind: Cluster, name: c{number}, endpoints: ['{endpoint}'], \
                 probe: {{tcp: true, every: 5s, timeout: 20s, unhealthy_after: 1}}}}"
            )
            .unwrap();
        }
        mesh.apply(&yaml);
    }
    wait_for_reports(&mesh, count);

    // A further round of probes confirms every verdict, and must send no report again.
    for node in mesh.running() {
        until("every endpoint is probed again", || {
            node.metric("skein_probe_probes_total") >= 2.0 * count as f64
        });
        mesh.skein(&["put", &node.name, "1"]).ok();
    }
    wait_for_reports(&mesh, count);

    upstreams[0].die();
    let dead = count.div_ceil(upstreams.len());
    wait_for_reports(&mesh, count + dead);
    for node in mesh.running() {
        until("the dead endpoints are unhealthy", || {
            let page = node.admin("/metrics").unwrap().body;
            let healthy = page.lines().filter(|line| {
                line.contains("cluster_membership_healthy{") && line.ends_with(" 1")
            });
            healthy.count() == count - dead
        });
    }
    assert_eq!(terms(&mesh), before, "there was an election");
}
