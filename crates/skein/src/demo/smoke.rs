//! `skein demo --smoke`: the story of the product, played and checked.
//!
//! Owns the steps and what each must show. Never passes a step because it took long enough: each
//! waits for what it checks, with a deadline.

use std::time::{Duration, Instant};

use super::deployment::Deployment;
use super::traffic::Traffic;
use super::writer::Writer;
use crate::error::CommandError;
use crate::output::Output;

/// How long any one step may take. A loaded machine is slow, a broken mesh never gets there.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// Requests that must agree before a split counts as being in force.
const RESPONSES_MIN: u64 = 40;

/// Plays the story on a stage where nothing runs yet.
pub(crate) async fn run(
    deployment: &mut Deployment,
    output: &mut Output<'_>,
) -> Result<(), CommandError> {
    let mut steps = Steps {
        started: Instant::now(),
        step_started: Instant::now(),
        output,
    };
    deployment.start_all()?;
    steps
        .until("three nodes form one mesh", async || {
            deployment.is_formed().await
        })
        .await?;
    deployment.apply_quickstart().await?;
    steps
        .until(
            "the quickstart config is in force on all three",
            async || deployment.is_synced(3).await,
        )
        .await?;

    let traffic = Traffic::start(&deployment.web_addresses());
    deployment.delete_writes().await?;
    let writes = Writer::start(deployment.client()?);
    steps
        .until("traffic flows through all three nodes", async || {
            (0..3).all(|node| traffic.tally(node).succeeded >= RESPONSES_MIN)
        })
        .await?;

    change_split(deployment, &traffic, &mut steps).await?;
    lose_upstream(deployment, &traffic, &mut steps).await?;
    lose_leader(deployment, &traffic, &writes, &mut steps).await?;
    check_totals(deployment, &traffic, writes, &mut steps).await
}

/// A live change of the split reaches all three nodes.
async fn change_split(
    deployment: &Deployment,
    traffic: &Traffic,
    steps: &mut Steps<'_, '_>,
) -> Result<(), CommandError> {
    deployment.apply_split(0, 100).await?;
    steps
        .until("a live split change is in force on all three", async || {
            deployment.is_synced(3).await
        })
        .await?;
    wait_served_only_by(
        "green",
        deployment,
        traffic,
        steps,
        "all three send everything to green",
    )
    .await?;
    deployment.apply_split(50, 50).await?;
    steps
        .until("the split is half and half again", async || {
            deployment.is_synced(3).await
        })
        .await?;
    traffic.reset_upstream_counts();
    steps
        .until("both upstreams answer through all three", async || {
            (0..3).all(|node| traffic.tally(node).by_upstream.len() == 2)
        })
        .await
}

/// An upstream dies, leaves rotation on all three nodes, and returns.
async fn lose_upstream(
    deployment: &mut Deployment,
    traffic: &Traffic,
    steps: &mut Steps<'_, '_>,
) -> Result<(), CommandError> {
    deployment.apply_one_cluster().await?;
    steps
        .until(
            "one cluster of both upstreams serves everything",
            async || deployment.is_synced(3).await,
        )
        .await?;
    deployment.kill_upstream(0).await?;
    steps
        .until(
            "a killed upstream leaves rotation on all three",
            async || deployment.unhealthy_everywhere(0).await,
        )
        .await?;
    wait_served_only_by(
        "green",
        deployment,
        traffic,
        steps,
        "only the living upstream answers",
    )
    .await?;
    deployment.start_upstream(0)?;
    traffic.reset_upstream_counts();
    steps
        .until("it comes back and answers through all three", async || {
            (0..3).all(|node| traffic.tally(node).by_upstream.contains_key("blue"))
        })
        .await
}

/// The leader dies under traffic; the others go on, take a config write, and take it back.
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
    let acknowledged = writes.acknowledged();
    steps.note(&format!("kill -9 of the leader, {name}"));
    steps
        .until("the first write after the leader's death", async || {
            // The dead leader may have answered the one that was under way.
            writes.acknowledged() >= acknowledged + 2
        })
        .await?;
    deployment.apply_split(50, 50).await?;
    steps
        .until(
            "a config write is in force on the two survivors",
            async || deployment.is_synced(2).await,
        )
        .await?;
    steps
        .until("the dead node is seen as DOWN", async || {
            deployment.is_down(&name).await
        })
        .await?;
    deployment.start_node(leader)?;
    steps
        .until("the dead node is back and caught up", async || {
            deployment.is_synced(3).await
        })
        .await?;
    traffic.expect(leader, true);
    let before = traffic.tally(leader).succeeded;
    steps
        .until("it serves again", async || {
            traffic.tally(leader).succeeded >= before + RESPONSES_MIN
        })
        .await
}

/// The balance: no failed request, no lost write, one config revision.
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
        "{} requests answered, none failed",
        traffic.succeeded()
    ));
    let acknowledged = writes.stop().await;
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
            "all nodes end SYNCED at the same config revision",
            async || deployment.is_synced(3).await,
        )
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
                // A request that was under way when the count began anew: count again.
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

struct Steps<'a, 'o> {
    started: Instant,
    step_started: Instant,
    output: &'a mut Output<'o>,
}

impl Steps<'_, '_> {
    /// Waits until `condition` holds, then tells the step with its time.
    async fn until(
        &mut self,
        step: &str,
        mut condition: impl AsyncFnMut() -> bool,
    ) -> Result<(), CommandError> {
        let deadline = Instant::now() + STEP_TIMEOUT;
        while !condition().await {
            if Instant::now() > deadline {
                return Err(CommandError::failed(format!(
                    "not so after {} s: {step}",
                    STEP_TIMEOUT.as_secs()
                )));
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        self.done(step);
        Ok(())
    }

    fn done(&mut self, step: &str) {
        self.note(&format!(
            "{step}  (+{:.2} s)",
            self.step_started.elapsed().as_secs_f64()
        ));
        self.step_started = Instant::now();
    }

    fn note(&mut self, line: &str) {
        self.output.note(&format!(
            "{:7.2} s  {line}",
            self.started.elapsed().as_secs_f64()
        ));
    }
}
