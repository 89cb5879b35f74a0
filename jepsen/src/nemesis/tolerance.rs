//! Asks the nodes for their failure tolerance while the faults do not change.

use std::time::Duration;

use serde_json::Value;
use tokio::time::sleep;

use crate::checker::tolerance::{Sample, Topology};
use crate::clock::Clock;
use crate::cluster::Cluster;

/// How long the nodes have to notice a fault.
const STEADY_TIME: Duration = Duration::from_secs(6);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);

/// Never returns. The nemesis drops it before its next change.
pub(super) async fn sample_when_steady(
    cluster: &Cluster,
    paused: &[usize],
    clock: Clock,
    samples: &mut Vec<Sample>,
) {
    let nodes = || 0..cluster.nodes.len();
    let calls = |from| {
        nodes()
            .map(|to| cluster.network.can_call(from, to))
            .collect()
    };
    let topology = Topology {
        running: nodes()
            .filter(|it| cluster.nodes[*it].is_up() && !paused.contains(it))
            .collect(),
        can_call: nodes().map(calls).collect(),
    };
    sleep(STEADY_TIME).await;
    loop {
        for &index in &topology.running {
            let status = cluster.status(index).await.unwrap_or_default();
            let reported = status["failure_tolerance"]
                .as_u64()
                .filter(|_| all_vote(cluster, &status));
            samples.extend(reported.map(|reported| Sample {
                at: clock.now(),
                node: cluster.nodes[index].name.clone(),
                reported,
                topology: topology.clone(),
            }));
        }
        sleep(SAMPLE_INTERVAL).await;
    }
}

/// Whether the voters are exactly the cluster's nodes, which a membership fault may have changed.
fn all_vote(cluster: &Cluster, status: &Value) -> bool {
    let listed = status["nodes"].as_array().map_or(&[][..], Vec::as_slice);
    let votes = |node: &Value| node["role"] != "learner" && node["role"] != "none";
    listed.len() == cluster.nodes.len() && listed.iter().all(votes)
}
