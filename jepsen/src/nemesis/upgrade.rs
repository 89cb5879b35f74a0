//! The rolling upgrade fault: nodes move to the next version one at a time, and then all move back.
//!
//! A node is never downgraded while the cluster might refuse it.

use std::time::Duration;

use store_api::etcdserverpb::DowngradeRequest;
use store_api::etcdserverpb::downgrade_request::DowngradeAction;
use tokio::time::{Instant, sleep};

use super::Recovery;
use crate::cluster::Cluster;

/// How long a node may take to learn that the cluster version was lowered.
const DOWNGRADE_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Upgrades or downgrades the next node, searching from `first`, and returns the description.
pub(super) async fn roll(
    first: usize,
    cluster: &mut Cluster,
) -> anyhow::Result<(String, Recovery)> {
    let count = cluster.nodes.len();
    let mut nodes = (first..first + count).map(|index| index % count);
    let next = nodes.find(|&index| cluster.nodes[index].is_newer != cluster.is_upgrading);
    if next.is_none() {
        if cluster.is_upgrading {
            let enabled = enable_downgrade(cluster).await;
            // The response may have been lost, so go by the reported status.
            if !can_downgrade(first, cluster).await {
                let cause = enabled.err().map(|error| format!(": {error:#}"));
                let description =
                    format!("downgrade not possible yet{}", cause.unwrap_or_default());
                return Ok((description, Recovery::Skipped));
            }
        }
        cluster.is_upgrading = !cluster.is_upgrading;
    }
    let index = next.unwrap_or(first);
    let name = cluster.nodes[index].name.clone();
    if !cluster.is_upgrading && !can_downgrade(index, cluster).await {
        let description =
            format!("{name} not downgraded: it has not seen the lower cluster version");
        return Ok((description, Recovery::Skipped));
    }
    cluster.stop(index).await?;
    cluster.nodes[index].is_newer = cluster.is_upgrading;
    cluster.start(index)?;
    let direction = if cluster.is_upgrading {
        "upgrade"
    } else {
        "downgrade"
    };
    Ok((format!("{direction} {name}"), Recovery::None))
}

async fn enable_downgrade(cluster: &Cluster) -> anyhow::Result<()> {
    let all_nodes: Vec<usize> = (0..cluster.nodes.len()).collect();
    let request = DowngradeRequest {
        action: DowngradeAction::Enable.into(),
        version: cluster.builds.version.clone(),
    };
    cluster.client(&all_nodes)?.downgrade(request).await?;
    Ok(())
}

/// Waits until a node sees the cluster pinned to the older version. Returns false on timeout.
async fn can_downgrade(index: usize, cluster: &Cluster) -> bool {
    // A member on the older version also pins it.
    let is_held = cluster.nodes.iter().any(|node| !node.is_newer);
    let deadline = Instant::now() + DOWNGRADE_TIMEOUT;
    while Instant::now() < deadline {
        let status = cluster.status(index).await.unwrap_or_default();
        let is_older = status["cluster_version"] == *cluster.builds.version;
        if is_older && (is_held || status["downgrade"] == true) {
            return true;
        }
        sleep(POLL_INTERVAL).await;
    }
    false
}
