//! Runs the real gossip engine on a simulated clock and network, and measures convergence, failure
//! detection and bandwidth. Computation takes no simulated time.
#![allow(clippy::print_stdout, reason = "a measurement prints its results")]

mod mesh;
mod network;

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use mesh_gossip::{GOSSIP_INTERVAL, Liveness, Peer};
use model::ConfigRevision;
use tokio::time::{Instant, sleep, sleep_until};

use crate::mesh::{Mesh, TIMEOUT};
use crate::network::Network;

const USAGE: &str = "usage: bench/simulate-gossip [--nodes N] [--loss PERCENT] [--rounds N] \
                     [--kills N] [--rollouts N]";

struct Options {
    nodes: u32,
    loss_percent: u32,
    /// For how many gossip rounds the traffic is measured.
    rounds: u32,
    kills: u32,
    /// How often all nodes publish a new config revision at once.
    rollouts: u32,
}

fn main() -> anyhow::Result<()> {
    ensure!(cfg!(feature = "simulated-time"), USAGE);
    let options = Options::parse()?;
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    #[cfg(feature = "simulated-time")]
    runtime.start_paused(true);
    runtime.enable_time().build()?.block_on(simulate(options))
}

async fn simulate(options: Options) -> anyhow::Result<()> {
    let mut mesh = Mesh::new(Network::start(f64::from(options.loss_percent) / 100.0));
    let start = Instant::now();
    for index in 0..options.nodes {
        // Spread over one interval, so that the nodes' rounds are not in step.
        sleep_until(start + GOSSIP_INTERVAL * index / options.nodes).await;
        mesh.add()?;
    }
    report("cold start", &[mesh.until_converged().await]);
    let at_start = mesh.false_alarms();
    let (change, ()) = tokio::join!(
        change_one_node(&mesh),
        measure_traffic(&mesh, GOSSIP_INTERVAL * options.rounds)
    );
    report("change on one node", &[change?]);
    kill_nodes(&mut mesh, options.kills).await?;
    let mut rollouts = Vec::new();
    for rollout in 0..options.rollouts {
        let revision = ConfigRevision((3 + rollout).into());
        mesh.nodes
            .iter()
            .try_for_each(|node| node.publish(revision))?;
        let has_revision = |peer: &Peer| peer.metadata.state.config_revision == revision;
        rollouts.push(mesh.until(|_, peers| peers.alive().all(has_revision)).await);
    }
    report("change on all nodes", &rollouts);
    println!(
        "false alarms in {:.1?}: {}, of which {at_start} during the cold start",
        start.elapsed(),
        mesh.false_alarms()
    );
    Ok(())
}

async fn change_one_node(mesh: &Mesh) -> anyhow::Result<Option<Duration>> {
    let source = &mesh.nodes[rand::random_range(0..mesh.nodes.len())];
    let revision = ConfigRevision(2);
    source.publish(revision)?;
    let has_revision = |peer: &Peer| peer.metadata.state.config_revision == revision;
    let spread = mesh.until(|node, peers| {
        node.id == source.id || peers.peer(source.id).is_some_and(has_revision)
    });
    Ok(spread.await)
}

async fn measure_traffic(mesh: &Mesh, duration: Duration) {
    let before = mesh.network.traffic();
    sleep(duration).await;
    let after = mesh.network.traffic();
    let node_seconds = mesh.nodes.len() as f64 * duration.as_secs_f64();
    println!(
        "sent per node: {:.0} kB/s, {:.0} datagrams/s",
        (after.bytes - before.bytes) as f64 / node_seconds / 1000.0,
        (after.datagrams - before.datagrams) as f64 / node_seconds,
    );
}

/// Kills one node at a time. A new node replaces it before the next is killed.
async fn kill_nodes(mesh: &mut Mesh, kills: u32) -> anyhow::Result<()> {
    let (mut detections, mut joins) = (Vec::new(), Vec::new());
    for round in 0..kills {
        if round > 0 {
            mesh.add()?;
            joins.push(mesh.until_converged().await);
        }
        let victim = mesh.kill();
        let is_down = |peer: &Peer| peer.liveness == Liveness::Down;
        let detection = mesh.until(|_, peers| peers.peer(victim).is_some_and(is_down));
        detections.push(detection.await);
    }
    report("killed node down everywhere", &detections);
    report("new node alive everywhere", &joins);
    Ok(())
}

fn report(name: &str, times: &[Option<Duration>]) {
    let Some(mut times) = times.iter().copied().collect::<Option<Vec<_>>>() else {
        return println!("{name}: more than {TIMEOUT:?}");
    };
    times.sort_unstable();
    match times[..] {
        [] => {}
        [only] => println!("{name}: {only:.2?}"),
        [.., worst] => {
            let (count, median) = (times.len(), times[times.len() / 2]);
            println!("{name}: median {median:.2?}, worst of {count} {worst:.2?}");
        }
    }
}

impl Options {
    fn parse() -> anyhow::Result<Self> {
        let mut options = Self {
            nodes: 103,
            loss_percent: 0,
            rounds: 2,
            kills: 0,
            rollouts: 0,
        };
        let mut arguments = std::env::args().skip(1);
        while let Some(flag) = arguments.next() {
            let value = arguments.next().and_then(|text| text.parse().ok());
            let value: u32 = value.context(USAGE)?;
            match flag.as_str() {
                "--nodes" => options.nodes = value,
                "--loss" => options.loss_percent = value,
                "--rounds" => options.rounds = value,
                "--rollouts" => options.rollouts = value,
                "--kills" => options.kills = value,
                _ => bail!(USAGE),
            }
        }
        ensure!(options.nodes >= 4, "--nodes must be at least 4");
        ensure!(options.loss_percent <= 100, "--loss must be at most 100");
        ensure!(options.rounds > 0, "--rounds must be at least 1");
        Ok(options)
    }
}
