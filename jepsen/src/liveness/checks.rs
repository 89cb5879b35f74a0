//! What must hold once a majority is healed, within a bounded time and without an operator.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, ensure};
use rustix::process::{Pid, Signal, kill_process};
use store_api::etcdserverpb::RangeRequest;
use store_client::{Client, prefix_end};

use super::clients::{self, PREFIX};
use super::mesh::{BOUND, Mesh, eventually};
use crate::cluster::ALARMS;

/// Larger than any packet.
const VALUE_BYTES: usize = 32 << 10;
/// How many times in a row a server that cannot work must fail `/health`.
const HEALTH_PROBES: usize = 2;

/// Returns the violations, each after the name of its check.
pub(super) async fn run(mesh: &mut Mesh) -> anyhow::Result<Vec<String>> {
    let mut results = Vec::new();
    let client = mesh.cluster.client(&mesh.majority)?;
    let marker = format!("{PREFIX}last");
    let written = eventually(async || writes_succeed(mesh, &client, &marker).await).await;
    // The other checks need writes.
    if written.is_ok() {
        // A failure must be noticed in an idle mesh too.
        mesh.writer.shutdown().await;
        results.extend([
            (
                "durability",
                eventually(async || nothing_is_lost(mesh, &client).await).await,
            ),
            (
                "status",
                eventually(async || status_is_true(mesh, &client).await).await,
            ),
            (
                "watch",
                eventually(async || watches_deliver(mesh, &marker)).await,
            ),
            ("lock", lock_passes_on(mesh).await),
            ("agent", agent_follows(mesh, &client).await),
            ("backup", backup_restores(mesh).await),
        ]);
    }
    results.extend([("writes", written), ("logs", logs_have_no_alarm(mesh))]);
    let mut violations = std::mem::take(&mut mesh.violations);
    let reused = mesh.record.lock().reused_revision;
    violations.extend(reused.map(|it| format!("fencing: revision {it} was issued again")));
    for (name, result) in results {
        violations.extend(result.err().map(|error| format!("{name}: {error:#}")));
    }
    Ok(violations)
}

/// Each healed voter accepts a write.
async fn writes_succeed(mesh: &mut Mesh, client: &Client, marker: &str) -> anyhow::Result<()> {
    mesh.wait(Duration::from_secs(1)).await;
    let voters = mesh.voters(client, true).await?;
    for &server in mesh.majority.iter().filter(|it| voters.contains(it)) {
        let own = mesh.cluster.client(&[server])?;
        let written = clients::put(&own, "probe", vec![b'x'; VALUE_BYTES]).await;
        written.with_context(|| format!("through {}", mesh.name(server)))?;
    }
    clients::put(client, marker, Vec::new()).await.map(drop)
}

async fn nothing_is_lost(mesh: &Mesh, client: &Client) -> anyhow::Result<()> {
    let request = RangeRequest {
        key: PREFIX.into(),
        range_end: prefix_end(PREFIX.as_bytes()),
        ..RangeRequest::default()
    };
    let stored = client.range(request).await?.kvs;
    let stored: BTreeSet<&[u8]> = stored.iter().map(|kv| &kv.key[..]).collect();
    for write in &mesh.record.lock().writes {
        ensure!(
            stored.contains(write.key.as_bytes()),
            "{} of revision {} is lost",
            write.key,
            write.revision
        );
    }
    Ok(())
}

async fn is_healthy(mesh: &Mesh, server: usize) -> bool {
    let address = (mesh.cluster.nodes[server].ip, 2379).into();
    let response = mesh.cluster.access.get(address, "/health").await;
    response.is_ok_and(|response| response.status == 200)
}

/// `status`, `/health` and `--can-stop` count every healed voter, and none that cannot work.
async fn status_is_true(mesh: &Mesh, client: &Client) -> anyhow::Result<()> {
    let voters = mesh.voters(client, true).await?;
    let (disabled, working): (Vec<usize>, Vec<_>) =
        voters.iter().partition(|it| mesh.is_disabled(**it));
    let healed = Vec::from_iter(
        voters
            .iter()
            .copied()
            .filter(|it| mesh.majority.contains(it)),
    );
    let spare = |count: usize| count.saturating_sub(voters.len() / 2 + 1) as u64;
    let faultless = voters
        .iter()
        .filter(|it| mesh.faults[**it].is_empty())
        .count();
    let real = spare(faultless)..=spare(working.len());
    for &server in &healed {
        let (name, status) = (mesh.name(server), mesh.cluster.status(server).await?);
        let tolerance = &status["failure_tolerance"];
        ensure!(status["has_quorum"] == true, "{name} reports no quorum");
        let is_true = tolerance.as_u64().is_some_and(|it| real.contains(&it));
        ensure!(
            is_true,
            "{name} reports the tolerance {tolerance} instead of {real:?}"
        );
        let nodes = status["nodes"].as_array().context("no nodes")?;
        for &other in healed.iter().chain(&disabled) {
            let node = nodes.iter().find(|node| node["name"] == mesh.name(other));
            let state = node
                .and_then(|node| node["state"].as_str())
                .unwrap_or("absent");
            let is_true = (state == "SYNCED") == healed.contains(&other);
            ensure!(is_true, "{name} reports {} as {state}", mesh.name(other));
        }
        ensure!(is_healthy(mesh, server).await, "{name} fails /health");
    }
    for server in disabled.repeat(HEALTH_PROBES) {
        ensure!(
            !is_healthy(mesh, server).await,
            "{} passes /health",
            mesh.name(server)
        );
    }
    let name = mesh.name(*healed.first().context("no healed server is a voter")?);
    match mesh.administer(&["doctor", "--can-stop", name]).await {
        Ok(_) => ensure!(*real.end() > 0, "--can-stop allows stopping {name}"),
        Err(error) => ensure!(*real.start() == 0, "--can-stop {name} fails: {error}"),
    }
    Ok(())
}

/// A watch that may have no server to go to, or no valid login, can report an error instead.
fn watches_deliver(mesh: &mut Mesh, marker: &str) -> anyhow::Result<()> {
    let roaming = mesh
        .watches
        .iter_mut()
        .map(|watch| (watch, mesh.is_restored));
    let pinned = mesh.pinned_watches.iter_mut().map(|watch| (watch, true));
    let mut stalled = Vec::new();
    for (watch, may_fail) in roaming.chain(pinned) {
        let output = watch.output()?;
        if !(output.contains(marker)
            || watch.has_ended()
            || (may_fail && watch.reports_outage()?))
        {
            stalled.push(watch.name.as_str());
        }
    }
    ensure!(
        stalled.is_empty(),
        "{} neither delivered nor ended",
        stalled.join(", ")
    );
    Ok(())
}

/// Once the holder is stopped the contender ends, and a new holder gets a higher fencing token.
async fn lock_passes_on(mesh: &mut Mesh) -> anyhow::Result<()> {
    let holder = mesh.locks[0]
        .child
        .id()
        .and_then(|id| Pid::from_raw(id.cast_signed()));
    kill_process(holder.context("the holder has no process")?, Signal::TERM)?;
    for lock in &mut mesh.locks {
        eventually(async || {
            let has_lost_login = mesh.is_restored && lock.reports_outage()?;
            ensure!(
                lock.has_ended() || has_lost_login,
                "the {} has not ended",
                lock.name
            );
            Ok(())
        })
        .await?;
    }
    let endpoints = mesh.endpoints(mesh.majority.clone());
    let lock = [
        "lock",
        "lock",
        &endpoints,
        "--",
        "printenv",
        "SKEIN_LOCK_TOKEN",
    ];
    let token = eventually(async || mesh.cluster.cli().run(&lock, BOUND).await).await?;
    let (token, earlier) = (
        token.trim().parse::<i64>()?,
        mesh.record.lock().revision_max,
    );
    ensure!(
        token > earlier,
        "the fencing token {token} follows revision {earlier}"
    );
    Ok(())
}

async fn agent_follows(mesh: &Mesh, client: &Client) -> anyhow::Result<()> {
    eventually(async || clients::configure(client, "last").await).await?;
    eventually(async || {
        ensure!(
            clients::request(mesh.proxy()).await? == "last",
            "it serves the old config"
        );
        Ok(())
    })
    .await?;
    let failed = &mesh.record.lock().failed_requests;
    ensure!(
        failed.is_empty(),
        "{} requests failed: {}",
        failed.len(),
        failed[0]
    );
    Ok(())
}

async fn backup_restores(mesh: &mut Mesh) -> anyhow::Result<()> {
    eventually(async || mesh.back_up().await).await?;
    let flags = ["--copy", "--name=drill", "--data-dir", &mesh.path("drill")];
    mesh.restore_with(&flags).await.map(drop)
}

fn logs_have_no_alarm(mesh: &Mesh) -> anyhow::Result<()> {
    for node in mesh.cluster.nodes.iter().filter(|node| node.log.exists()) {
        for line in std::fs::read_to_string(&node.log)?.lines() {
            // sled panics on some disk errors, after which the backend is rebuilt.
            let is_alarm = ALARMS.iter().any(|it| line.contains(it)) && !line.contains("/sled-");
            ensure!(!is_alarm, "{}: {line}", node.name);
        }
    }
    Ok(())
}
