//! Two builds in one mesh: its nodes go to the next version and back, one at a time.
//!
//! Owns whose turn it is. All go one way before the first goes back, as after an upgrade that somebody
//! regrets. Never takes a node back that the mesh may lock out.

use std::time::Duration;

use store_api::etcdserverpb::DowngradeRequest;
use store_api::etcdserverpb::downgrade_request::DowngradeAction;
use tokio::time::{Instant, sleep};

use super::Remedy;
use crate::cluster::Mesh;

/// How long a node may take to learn that the mesh went back.
const TOLD_WITHIN: Duration = Duration::from_secs(5);
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// Takes the next node there, looked for from `first` on; says what became of it.
pub(super) async fn roll(first: usize, mesh: &mut Mesh) -> anyhow::Result<(String, Remedy)> {
    let count = mesh.nodes.len();
    let mut nodes = (first..first + count).map(|at| at % count);
    let turn = nodes.find(|&at| mesh.nodes[at].is_newer != mesh.goes_forward);
    if turn.is_none() {
        if mesh.goes_forward {
            let enabled = enable_downgrade(mesh).await;
            // The answer may have been lost; what the mesh says counts.
            if !may_go_back(first, mesh).await {
                let why = enabled.err().map(|fault| format!(": {fault:#}"));
                let what = format!("no way back yet{}", why.unwrap_or_default());
                return Ok((what, Remedy::Missed));
            }
        }
        mesh.goes_forward = !mesh.goes_forward;
    }
    let at = turn.unwrap_or(first);
    let name = mesh.nodes[at].name.clone();
    if !mesh.goes_forward && !may_go_back(at, mesh).await {
        let what = format!("{name} stays: it does not know that the mesh went back");
        return Ok((what, Remedy::Missed));
    }
    mesh.stop(at).await?;
    mesh.nodes[at].is_newer = mesh.goes_forward;
    mesh.start(at)?;
    let way = if mesh.goes_forward {
        "upgrade"
    } else {
        "downgrade"
    };
    Ok((format!("{way} {name}"), Remedy::None))
}

async fn enable_downgrade(mesh: &Mesh) -> anyhow::Result<()> {
    let everybody: Vec<usize> = (0..mesh.nodes.len()).collect();
    let request = DowngradeRequest {
        action: DowngradeAction::Enable.into(),
        version: mesh.builds.version.clone(),
    };
    mesh.client(&everybody)?.downgrade(request).await?;
    Ok(())
}

/// Whether a node gets to know in time that the mesh is at the older version, and is held there.
async fn may_go_back(at: usize, mesh: &Mesh) -> bool {
    // A member of the older version holds it there, too.
    let is_held = mesh.nodes.iter().any(|node| !node.is_newer);
    let deadline = Instant::now() + TOLD_WITHIN;
    while Instant::now() < deadline {
        let status = mesh.nodes[at].status().await.unwrap_or_default();
        let is_older = status["cluster_version"] == *mesh.builds.version;
        if is_older && (is_held || status["downgrade"] == true) {
            return true;
        }
        sleep(LOOK_EVERY).await;
    }
    false
}
