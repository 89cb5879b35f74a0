//! Two builds in one mesh: its nodes go to the next version and back, one at a time.
//!
//! Owns whose turn it is. All go one way before the first goes back, as after an upgrade that somebody
//! regrets. Never takes a node back that the mesh may lock out.

use std::time::Duration;

use store_api::etcdserverpb::DowngradeRequest;
use store_api::etcdserverpb::downgrade_request::DowngradeAction;
use tokio::time::{Instant, sleep};

use super::Recovery;
use crate::cluster::Cluster;

/// How long a node may take to learn that the mesh went back.
const DOWNGRADE_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Takes the next node there, looked for from `first` on; says what became of it.
pub(super) async fn roll(first: usize, mesh: &mut Cluster) -> anyhow::Result<(String, Recovery)> {
    let count = mesh.nodes.len();
    let mut nodes = (first..first + count).map(|at| at % count);
    let next = nodes.find(|&at| mesh.nodes[at].is_newer != mesh.is_upgrading);
    if next.is_none() {
        if mesh.is_upgrading {
            let enabled = enable_downgrade(mesh).await;
            // The answer may have been lost; what the mesh says counts.
            if !can_downgrade(first, mesh).await {
                let cause = enabled.err().map(|error| format!(": {error:#}"));
                let what = format!("no way back yet{}", cause.unwrap_or_default());
                return Ok((what, Recovery::Skipped));
            }
        }
        mesh.is_upgrading = !mesh.is_upgrading;
    }
    let at = next.unwrap_or(first);
    let name = mesh.nodes[at].name.clone();
    if !mesh.is_upgrading && !can_downgrade(at, mesh).await {
        let what = format!("{name} stays: it does not know that the mesh went back");
        return Ok((what, Recovery::Skipped));
    }
    mesh.stop(at).await?;
    mesh.nodes[at].is_newer = mesh.is_upgrading;
    mesh.start(at)?;
    let direction = if mesh.is_upgrading {
        "upgrade"
    } else {
        "downgrade"
    };
    Ok((format!("{direction} {name}"), Recovery::None))
}

async fn enable_downgrade(mesh: &Cluster) -> anyhow::Result<()> {
    let everybody: Vec<usize> = (0..mesh.nodes.len()).collect();
    let request = DowngradeRequest {
        action: DowngradeAction::Enable.into(),
        version: mesh.builds.version.clone(),
    };
    mesh.client(&everybody)?.downgrade(request).await?;
    Ok(())
}

/// Whether a node gets to know in time that the mesh is at the older version, and is held there.
async fn can_downgrade(at: usize, mesh: &Cluster) -> bool {
    // A member of the older version holds it there, too.
    let is_held = mesh.nodes.iter().any(|node| !node.is_newer);
    let deadline = Instant::now() + DOWNGRADE_TIMEOUT;
    while Instant::now() < deadline {
        let status = mesh.nodes[at].status().await.unwrap_or_default();
        let is_older = status["cluster_version"] == *mesh.builds.version;
        if is_older && (is_held || status["downgrade"] == true) {
            return true;
        }
        sleep(POLL_INTERVAL).await;
    }
    false
}
