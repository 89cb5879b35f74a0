//! Checks `docs/reference/metrics.md` against the metrics of a running node.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use admin::AdminSource;
use node_base::audit::AuditLog;
use node_base::options::addresses::PortAddresses;
use node_base::options::{NodeOptions, SnapshotSchedule};

use super::options;
use crate::node::Node;
use crate::{control_plane, control_runtime};

const PAGE: &str = include_str!("../../../../../docs/reference/metrics.md");

/// Metrics that are omitted until they have a sample, which needs a peer or a health check.
const OMITTED_WHILE_EMPTY: [&str; 3] = [
    "skein_gossip_dropped_total",
    "skein_gossip_peers",
    "skein_probe_probes_total",
];

/// Options that enable the optional metrics: those of snapshots, port certificates and xDS.
fn options_with_all_metrics(data_dir: &Path, other_dir: &Path) -> NodeOptions {
    let key = rcgen::KeyPair::generate().unwrap();
    let parameters = rcgen::CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
    let certificate = parameters.self_signed(&key).unwrap();
    let write = |name: &str, pem: String| {
        std::fs::write(other_dir.join(name), pem).unwrap();
        Some(other_dir.join(name))
    };
    let mut options = options(data_dir);
    options.admin_tls.cert = write("admin.crt", certificate.pem());
    options.admin_tls.key = write("admin.key", key.serialize_pem());
    options.xds = Some(PortAddresses::at(([127, 0, 0, 1], 0).into()));
    options.snapshots = Some(SnapshotSchedule {
        dir: other_dir.to_owned(),
        interval: Duration::from_secs(3_600),
        keep: 1,
    });
    options
}

/// Runs a single-node mesh until it serves clients, and returns its metrics.
fn scrape() -> String {
    let [data_dir, other_dir] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let options = options_with_all_metrics(data_dir.path(), other_dir.path());
    control_runtime(1).unwrap().block_on(async {
        let (node, startup) = Node::assemble(options, None, &AuditLog::default())
            .await
            .unwrap();
        let pages = startup.api.admin_pages.clone();
        let serving = async {
            while !pages.metrics().contains("\netcd_server_has_leader 1\n") {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            pages.metrics()
        };
        let no_signal = pin!(pending());
        let metrics = tokio::select! {
            result = control_plane::run(&node, startup, no_signal) => {
                panic!("the node exited: {:?}", result.err())
            }
            metrics = tokio::time::timeout(Duration::from_secs(60), serving) => metrics.unwrap(),
        };
        node.tasks.stop_and_wait().await;
        node.store().unwrap().shutdown().await;
        metrics
    })
}

/// The first two cells of each table row that starts with a name in backticks.
fn rows(markdown: &str) -> impl Iterator<Item = (&str, &str)> {
    markdown.lines().filter_map(|line| {
        let (name, rest) = line.strip_prefix("| `")?.split_once("` | ")?;
        Some((name, rest.split_once(" |")?.0.trim_matches('`')))
    })
}

fn without_section(page: &str, heading: &str) -> String {
    let (before, rest) = page.split_once(heading).unwrap();
    format!("{before}## {}", rest.split_once("\n## ").unwrap().1)
}

#[test]
fn the_reference_lists_every_metric() {
    let metrics = scrape();
    // These exist only for a configured filter, so `tidy::docs` checks them against the source.
    let page = without_section(PAGE, "## Filters");
    // These need the built-in CA, so `identity::rotation` checks them.
    let page = without_section(&page, "## Identity");
    // These need an agent, so `identity::agents` checks them.
    let page = without_section(&page, "## Agents");
    let is_metric = |(_, kind): &(&str, &str)| ["counter", "gauge", "histogram"].contains(kind);
    let types: BTreeMap<&str, &str> = rows(&page).filter(is_metric).collect();

    let mut exported = BTreeSet::new();
    for line in metrics.lines().filter_map(|it| it.strip_prefix("# TYPE ")) {
        let (family, kind) = line.split_once(' ').unwrap();
        let suffix = if kind == "counter" { "_total" } else { "" };
        let name = format!("{family}{suffix}");
        assert_eq!(types.get(&*name), Some(&kind), "the row of {name}");
        exported.insert(name);
    }
    for name in types.keys() {
        assert!(
            exported.contains(*name) || OMITTED_WHILE_EMPTY.contains(name),
            "{name} is not exported"
        );
    }
}
