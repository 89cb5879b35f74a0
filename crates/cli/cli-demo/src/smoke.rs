//! `skein demo --smoke`: an unattended failure scenario.
//!
//! Each step polls for its condition until a deadline; none relies on a fixed sleep.

use std::time::Duration;

use cli_base::error::CommandError;
use cli_base::output::Output;
use hyper::StatusCode;
use mesh_report::view::Rollouts;

use super::bad_change::BadChanges;
use super::deployment::Deployment;
use super::steps::{STEP_TIMEOUT, Steps};
use super::traffic::{Traffic, body_of, status_of};
use super::writer::{Mode, Writer};

/// Responses required from each node before a step passes.
const RESPONSES_MIN: u64 = 40;
/// What the quickstart allows a client at `/limited`, on all nodes together.
const RATE_LIMIT: usize = 5;
/// Pause between requests to `/limited`, as a person would leave.
const RATE_LIMIT_PAUSE: Duration = Duration::from_millis(150);

/// Starts the deployment and runs the scenario.
pub(crate) async fn run(
    deployment: &mut Deployment,
    bad_changes: &BadChanges,
    output: &mut Output<'_>,
) -> Result<(), CommandError> {
    let mut steps = Steps::new(output);
    deployment.start_all()?;
    steps
        .until("three nodes form one mesh", async || {
            deployment.is_formed().await
        })
        .await?;
    deployment.apply_quickstart().await?;
    steps
        .until(
            "the quickstart config is applied on all nodes",
            async || deployment.is_synced(3).await,
        )
        .await?;

    let traffic = Traffic::start(&deployment.web_addresses());
    deployment.delete_writes().await?;
    let writes = Writer::start(deployment.client()?, Mode::Brief);
    steps
        .until("traffic flows through all three nodes", async || {
            (0..3).all(|node| traffic.tally(node).succeeded >= RESPONSES_MIN)
        })
        .await?;

    exceed_rate_limit(deployment, &mut steps).await?;
    change_split(deployment, &traffic, &mut steps).await?;
    lose_upstream(deployment, &traffic, &mut steps).await?;
    lose_leader(deployment, &traffic, &writes, &mut steps).await?;
    check_totals(deployment, &traffic, writes, &mut steps).await?;
    refuse_typo(deployment, bad_changes, &mut steps).await?;
    revert_bad_change(deployment, bad_changes, &traffic, &mut steps).await
}

/// Sends requests to the nodes in turn until each rejects them, and checks that the nodes counted
/// together.
async fn exceed_rate_limit(
    deployment: &Deployment,
    steps: &mut Steps<'_, '_>,
) -> Result<(), CommandError> {
    let addresses = deployment.web_addresses();
    let (mut admitted, mut rejected_in_a_row) = (0, 0);
    for address in addresses.iter().cycle() {
        let status = status_of(*address, "/limited").await;
        match status.map_err(|error| CommandError::failed(format!("{address}: {error}")))? {
            StatusCode::TOO_MANY_REQUESTS => rejected_in_a_row += 1,
            StatusCode::OK => (admitted, rejected_in_a_row) = (admitted + 1, 0),
            status => return Err(CommandError::failed(format!("{address}/limited: {status}"))),
        }
        if rejected_in_a_row == addresses.len() || admitted == RATE_LIMIT * addresses.len() {
            break;
        }
        tokio::time::sleep(RATE_LIMIT_PAUSE).await;
    }
    let result = format!("a mesh-wide rate limit of {RATE_LIMIT} admits {admitted} requests");
    if admitted < RATE_LIMIT || rejected_in_a_row == 0 {
        return Err(CommandError::failed(result));
    }
    steps.done(&format!("{result}, then all nodes respond with 429"));
    Ok(())
}

/// Changes the traffic split and checks that all nodes follow.
async fn change_split(
    deployment: &Deployment,
    traffic: &Traffic,
    steps: &mut Steps<'_, '_>,
) -> Result<(), CommandError> {
    deployment.apply_split(0, 100).await?;
    steps
        .until("a new traffic split is applied on all nodes", async || {
            deployment.is_synced(3).await
        })
        .await?;
    wait_served_only_by(
        "green",
        deployment,
        traffic,
        steps,
        "all nodes send every request to green",
    )
    .await?;
    deployment.apply_split(50, 50).await?;
    steps
        .until("the split is back to 50/50", async || {
            deployment.is_synced(3).await
        })
        .await?;
    traffic.reset_upstream_counts();
    steps
        .until("both upstreams serve through all nodes", async || {
            (0..3).all(|node| traffic.tally(node).by_upstream.len() == 2)
        })
        .await
}

/// Kills an upstream, checks that all nodes stop using it, and restarts it.
async fn lose_upstream(
    deployment: &mut Deployment,
    traffic: &Traffic,
    steps: &mut Steps<'_, '_>,
) -> Result<(), CommandError> {
    deployment.apply_one_cluster().await?;
    steps
        .until("one cluster holds both upstreams", async || {
            deployment.is_synced(3).await
        })
        .await?;
    deployment.kill_upstream(0).await?;
    steps
        .until("a killed upstream is unhealthy on all nodes", async || {
            deployment.unhealthy_everywhere(0).await
        })
        .await?;
    wait_served_only_by(
        "green",
        deployment,
        traffic,
        steps,
        "only the remaining upstream serves",
    )
    .await?;
    deployment.start_upstream(0)?;
    traffic.reset_upstream_counts();
    steps
        .until(
            "the restarted upstream serves through all nodes",
            async || (0..3).all(|node| traffic.tally(node).by_upstream.contains_key("blue")),
        )
        .await
}

/// Kills the leader under traffic, checks that the others accept writes and config, and restarts
/// it.
async fn lose_leader(
    deployment: &mut Deployment,
    traffic: &Traffic,
    writes: &Writer,
    steps: &mut Steps<'_, '_>,
) -> Result<(), CommandError> {
    let leader = deployment.leader().await?;
    let name = deployment.layout().nodes[leader].name.clone();
    traffic.expect(leader, false);
    deployment.kill_node(leader).await?;
    let acknowledged = writes.counts().acknowledged;
    steps.note(&format!("kill -9 of the leader, {name}"));
    steps
        .until("writes resume after the leader is killed", async || {
            // The old leader may have acknowledged the write that was in flight.
            writes.counts().acknowledged >= acknowledged + 2
        })
        .await?;
    deployment.apply_split(50, 50).await?;
    steps
        .until(
            "a config change is applied on the two remaining nodes",
            async || deployment.is_synced(2).await,
        )
        .await?;
    steps
        .until("the killed node is reported as DOWN", async || {
            deployment.is_down(&name).await
        })
        .await?;
    deployment.start_node(leader)?;
    steps
        .until("the restarted node has caught up", async || {
            deployment.is_synced(3).await
        })
        .await?;
    traffic.expect(leader, true);
    let before = traffic.tally(leader).succeeded;
    steps
        .until("the restarted node serves traffic", async || {
            traffic.tally(leader).succeeded >= before + RESPONSES_MIN
        })
        .await
}

/// Checks that no request failed, no write was lost, and all nodes have the same config.
async fn check_totals(
    deployment: &Deployment,
    traffic: &Traffic,
    writes: Writer,
    steps: &mut Steps<'_, '_>,
) -> Result<(), CommandError> {
    let failed: Vec<String> = (0..3)
        .map(|node| traffic.tally(node))
        .filter(|tally| tally.failed > 0)
        .map(|tally| {
            format!(
                "{} failed, first: {}",
                tally.failed,
                tally.first_failure.unwrap_or_default()
            )
        })
        .collect();
    if !failed.is_empty() {
        return Err(CommandError::failed(format!(
            "requests failed: {}",
            failed.join("; ")
        )));
    }
    steps.done(&format!(
        "{} requests served, none failed",
        traffic.succeeded()
    ));
    let acknowledged = writes.stop();
    let last = acknowledged.len();
    let mut missing = Vec::new();
    steps
        .until(
            "every node has every acknowledged write",
            async || match deployment.missing_writes(&acknowledged).await {
                Ok(found) => {
                    missing = found;
                    missing.is_empty()
                }
                Err(_) => false,
            },
        )
        .await
        .map_err(|error| CommandError::failed(format!("{error}; missing: {missing:?}")))?;
    steps.done(&format!("{last} acknowledged writes, none missing"));
    steps
        .until(
            "all nodes are SYNCED at the same config revision",
            async || deployment.is_synced(3).await,
        )
        .await
}

/// Checks that routes which miss the recent requests are refused before they are committed.
async fn refuse_typo(
    deployment: &Deployment,
    bad_changes: &BadChanges,
    steps: &mut Steps<'_, '_>,
) -> Result<(), CommandError> {
    let command = tokio::time::timeout(STEP_TIMEOUT, deployment.roll_out(&bad_changes.typo)).await;
    let command = command.map_err(|_| CommandError::failed("the roll-out did not end"))??;
    let [out, err] = [&command.stdout, &command.stderr].map(|it| String::from_utf8_lossy(it));
    let row = out.lines().find(|line| line.contains("404 (was "));
    let Some(row) = row.filter(|_| err.contains("--accept-impact")) else {
        return Err(CommandError::failed(format!(
            "a mistyped route was not refused: {out}{err}"
        )));
    };
    steps.done("a mistyped route is refused for its impact, and harms no node");
    steps.note(row.trim());
    Ok(())
}

/// Rolls out a route to a dead cluster. Checks that it harms one node, that it is reverted, and that
/// the dashboard has the reason.
async fn revert_bad_change(
    deployment: &Deployment,
    bad_changes: &BadChanges,
    traffic: &Traffic,
    steps: &mut Steps<'_, '_>,
) -> Result<(), CommandError> {
    let command =
        tokio::time::timeout(STEP_TIMEOUT, deployment.roll_out(&bad_changes.dead_cluster)).await;
    let command = command.map_err(|_| CommandError::failed("the roll-out did not end"))??;
    let harmed = (0..3).filter(|node| traffic.tally(*node).failed > 0);
    let harmed = harmed.count();
    if command.status.success() || harmed != 1 {
        return Err(CommandError::failed(format!(
            "a route to a dead cluster harmed {harmed} nodes, and its roll-out ended with {}: {}",
            command.status,
            String::from_utf8_lossy(&command.stderr)
        )));
    }
    steps.done("a route to a dead cluster harms one node, and is reverted");
    let admin = deployment.layout().nodes[0].admin;
    let mut reason = None;
    steps
        .until("the dashboard shows the roll-out", async || {
            let body = body_of(admin, "/ui/api/rollouts").await.unwrap_or_default();
            let view: Rollouts = serde_json::from_slice(&body).unwrap_or_default();
            let newest = view.finished.into_iter().next();
            reason = newest
                .filter(|it| it.state == "reverted")
                .map(|it| it.reason);
            reason.is_some()
        })
        .await?;
    steps.note(&reason.unwrap_or_default());
    traffic.reset_upstream_counts();
    steps
        .until("all nodes serve the previous config", async || {
            deployment.is_synced(3).await
                && (0..3).all(|node| !traffic.tally(node).by_upstream.is_empty())
        })
        .await
}

async fn wait_served_only_by(
    upstream: &str,
    deployment: &Deployment,
    traffic: &Traffic,
    steps: &mut Steps<'_, '_>,
    step: &str,
) -> Result<(), CommandError> {
    let nodes = deployment.layout().nodes.len();
    traffic.reset_upstream_counts();
    steps
        .until(step, async || {
            let tallies: Vec<_> = (0..nodes).map(|node| traffic.tally(node)).collect();
            if tallies
                .iter()
                .any(|tally| tally.by_upstream.keys().any(|name| name != upstream))
            {
                // A request was in flight when the counts were reset; reset them again.
                traffic.reset_upstream_counts();
                return false;
            }
            tallies.iter().all(|tally| {
                tally
                    .by_upstream
                    .get(upstream)
                    .is_some_and(|&n| n >= RESPONSES_MIN)
            })
        })
        .await
}
