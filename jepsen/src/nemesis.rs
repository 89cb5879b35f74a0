//! The nemesis: injects the scheduled faults and heals them.
//!
//! While the workloads run, only the nemesis starts, stops or isolates nodes. A new kind of fault
//! needs an arm in [`inject`] and one in [`heal`].

mod disk;
mod membership;
mod network;
mod rotation;
pub(crate) mod schedule;
mod tolerance;
mod upgrade;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use rustix::process::Signal;
use store_api::etcdserverpb::CompactionRequest;
use store_client::Client;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::checker::tolerance::Sample;
use crate::clock::Clock;
use crate::cluster::{Cluster, Node};
use crate::disk::{DiskFault, Loss};
use crate::nemesis::schedule::{Fault, FaultKind, Step, Target};

/// The time between compactions during the `compact` fault.
const COMPACT_INTERVAL: Duration = Duration::from_millis(200);
/// The number of revisions that each compaction keeps.
const RETAINED_REVISIONS: i64 = 50;
/// How long the nodes may take to elect a leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(6);
/// How long the new leader serves writes before `comeback` kills it.
const NEW_LEADER_TIME: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long to wait for a healthy cluster before changing its membership.
const HEALTHY_TIMEOUT: Duration = Duration::from_secs(15);

/// The record of a scheduled fault.
#[derive(Debug, Clone)]
pub(crate) struct FaultRecord {
    pub(crate) kind: FaultKind,
    /// What was done to which nodes, or why the fault was skipped.
    pub(crate) description: String,
    pub(crate) injected: bool,
    pub(crate) from: Duration,
    pub(crate) until: Duration,
}

/// How to heal a fault.
enum Recovery {
    /// The fault was skipped because it could not be injected at that time.
    Skipped,
    /// Nothing needs healing.
    None,
    Start(Vec<usize>),
    /// Cut the power and restart: the process is running, but its store has stopped.
    Power(Vec<usize>, Loss),
    /// Free disk space, after which the nodes recover by themselves.
    FreeSpace(Vec<usize>),
    RestoreSync(Vec<usize>),
    Resume(Vec<usize>),
    Comeback {
        old: usize,
        others: Vec<usize>,
    },
    HealPartition,
    OpenPorts,
    HealNetwork,
    ResetClocks(Vec<usize>),
    Stop(JoinHandle<()>),
}

/// Runs the schedule and heals everything by `end`. If injecting a fault takes time, the rest of
/// the schedule shifts, so that faults and quiet periods keep their lengths. After an error the
/// cluster is left as it is.
pub(crate) async fn run(
    steps: &[Step],
    cluster: &mut Cluster,
    clock: Clock,
    end: Duration,
    records: &mut Vec<FaultRecord>,
    samples: &mut Vec<Sample>,
) -> anyhow::Result<()> {
    let events = steps.iter().enumerate();
    let mut events: Vec<(Duration, bool, usize)> = events
        .flat_map(|(index, step)| [(step.from, true, index), (step.until, false, index)])
        .collect();
    events.sort_unstable();
    let mut active = BTreeMap::new();
    let mut delay = Duration::ZERO;
    for (when, is_start, index) in events {
        let when = when + delay;
        if is_start && when >= end {
            continue;
        }
        let paused = active
            .values()
            .flat_map(|(_, recovery)| paused_by(recovery));
        let paused: Vec<usize> = paused.copied().collect();
        tokio::select! {
            () = clock.sleep_until(when.min(end)) => {}
            () = tolerance::sample_when_steady(cluster, &paused, clock, samples) => {}
        }
        cluster.retry_failed_joins().await?;
        if is_start {
            let Step { kind, fault, .. } = steps[index];
            let (description, recovery) = inject(fault, cluster, active.is_empty()).await?;
            let from = clock.now();
            delay = from.saturating_sub(steps[index].from);
            let skipped = matches!(recovery, Recovery::Skipped);
            let record = FaultRecord {
                kind,
                description,
                // After `end` no client is left to observe the fault.
                injected: !skipped && from < end,
                from,
                until: from,
            };
            match skipped {
                true => records.push(record),
                false => _ = active.insert(index, (record, recovery)),
            }
        } else if let Some((record, recovery)) = active.remove(&index) {
            heal(recovery, cluster)?;
            let until = clock.now();
            records.push(FaultRecord { until, ..record });
        }
    }
    Ok(())
}

fn paused_by(recovery: &Recovery) -> &[usize] {
    match recovery {
        Recovery::Resume(nodes) => nodes,
        Recovery::Comeback { old, .. } => std::slice::from_ref(old),
        _ => &[],
    }
}

/// Injects a fault, and returns its description and how to heal it.
async fn inject(
    fault: Fault,
    cluster: &mut Cluster,
    is_only_fault: bool,
) -> anyhow::Result<(String, Recovery)> {
    let targets = select_targets(fault, cluster).await;
    let runs: Vec<bool> = cluster.nodes.iter().map(Node::is_up).collect();
    if !has_effect(fault, &targets, &runs) {
        let description = match fault {
            Fault::Comeback => "there was no leader".into(),
            Fault::Partition(_) => "one side of the partition had no running node".into(),
            _ => format!("{} was not running", names(&targets, cluster)),
        };
        return Ok((description, Recovery::Skipped));
    }
    let named = |description: &str| format!("{description} {}", names(&targets, cluster));
    Ok(match fault {
        Fault::Kill(_) => {
            let description = named("kill");
            for &index in &targets {
                cluster.kill(index)?;
            }
            (description, Recovery::Start(targets))
        }
        Fault::Pause(_) => {
            for &index in &targets {
                cluster.nodes[index].signal(Signal::STOP)?;
            }
            (named("pause"), Recovery::Resume(targets))
        }
        Fault::Partition(cut) => (
            network::partition(cut, &targets, cluster),
            Recovery::HealPartition,
        ),
        Fault::Port(block) => (
            network::block_port(block, targets[0], cluster),
            Recovery::OpenPorts,
        ),
        Fault::Network(packet_faults) => (
            network::degrade(packet_faults, cluster),
            Recovery::HealNetwork,
        ),
        Fault::Replace(_)
        | Fault::Promote(_)
        | Fault::Remove(_)
        | Fault::Resize
        | Fault::Damage { .. }
        | Fault::MoveLeader { .. } => {
            change_membership(fault, &targets, cluster, is_only_fault).await?
        }
        Fault::Upgrade { first } => upgrade::roll(first, cluster).await?,
        Fault::Rotate(key) => rotation::start(key, cluster).await,
        Fault::Compact => {
            let all_nodes: Vec<usize> = (0..cluster.nodes.len()).collect();
            let compacted = Arc::clone(&cluster.compacted);
            let compacting = tokio::spawn(compact(cluster.client(&all_nodes)?, compacted));
            ("compact".into(), Recovery::Stop(compacting))
        }
        Fault::Comeback => start_comeback(targets[0], cluster).await?,
        Fault::Clock { seconds, .. } => {
            for &index in &targets {
                cluster.nodes[index].set_clock(seconds)?;
            }
            (
                named(&format!("clock {seconds:+} s")),
                Recovery::ResetClocks(targets),
            )
        }
        Fault::DiskFull(_) | Fault::Power { .. } | Fault::Disk { .. } => {
            disk::inject(fault, targets, cluster).await?
        }
    })
}

/// Injects a membership fault, unless another fault or an unhealthy cluster makes that unsafe.
async fn change_membership(
    fault: Fault,
    targets: &[usize],
    cluster: &mut Cluster,
    is_only_fault: bool,
) -> anyhow::Result<(String, Recovery)> {
    if fault == Fault::Resize && !is_only_fault {
        // The targets of the other fault must still exist when it is healed.
        let description = "resize skipped: another fault is active";
        return Ok((description.into(), Recovery::Skipped));
    }
    // Lose only one disk at a time, so that a majority always keeps its data.
    let timeout = if is_only_fault {
        HEALTHY_TIMEOUT
    } else {
        Duration::ZERO
    };
    match cluster.wait_until_healthy(timeout).await {
        Ok(()) => membership::change(fault, targets, cluster).await,
        Err(error) => {
            let description = format!("membership unchanged: {error:#}");
            Ok((description, Recovery::Skipped))
        }
    }
}

fn heal(recovery: Recovery, cluster: &mut Cluster) -> anyhow::Result<()> {
    match recovery {
        Recovery::Skipped | Recovery::None => {}
        Recovery::Start(nodes) => {
            for index in nodes {
                cluster.start(index)?;
            }
        }
        Recovery::FreeSpace(nodes) => {
            for index in nodes {
                cluster.nodes[index].free_space()?;
            }
        }
        Recovery::Power(nodes, loss) => {
            for index in nodes {
                cluster.lose_power(index, loss)?;
                cluster.start(index)?;
            }
        }
        Recovery::RestoreSync(nodes) => {
            for index in nodes {
                cluster.nodes[index].inject_disk_fault(DiskFault::Slow(Duration::ZERO))?;
            }
        }
        Recovery::Resume(nodes) => {
            for index in nodes {
                cluster.nodes[index].signal(Signal::CONT)?;
            }
        }
        Recovery::Comeback { old, others } => {
            cluster.nodes[old].signal(Signal::CONT)?;
            for index in others {
                cluster.start(index)?;
            }
        }
        Recovery::HealPartition => network::heal_partition(cluster),
        Recovery::OpenPorts => cluster
            .network
            .change(|_, _, link| link.blocked_port = None),
        Recovery::HealNetwork => network::restore(cluster),
        Recovery::ResetClocks(nodes) => {
            for index in nodes {
                cluster.nodes[index].set_clock(0)?;
            }
        }
        Recovery::Stop(task) => task.abort(),
    }
    Ok(())
}

/// Pauses the leader until another is elected, then kills all other nodes.
async fn start_comeback(old: usize, cluster: &mut Cluster) -> anyhow::Result<(String, Recovery)> {
    let name = names(&[old], cluster);
    cluster.nodes[old].signal(Signal::STOP)?;
    if !wait_for_new_leader(old, cluster).await {
        cluster.nodes[old].signal(Signal::CONT)?;
        return Ok((
            format!("no leader was elected after {name}"),
            Recovery::Skipped,
        ));
    }
    let others: Vec<usize> = (0..cluster.nodes.len())
        .filter(|&index| index != old)
        .collect();
    for &index in &others {
        cluster.kill(index)?;
    }
    Ok((
        format!("comeback of {name}"),
        Recovery::Comeback { old, others },
    ))
}

/// Waits until another node leads and clients have had time to write. Returns false on timeout.
async fn wait_for_new_leader(old: usize, cluster: &Cluster) -> bool {
    let deadline = Instant::now() + ELECTION_TIMEOUT;
    while Instant::now() < deadline {
        if cluster.leader().await.is_some_and(|leader| leader != old) {
            sleep(NEW_LEADER_TIME).await;
            return true;
        }
        sleep(POLL_INTERVAL).await;
    }
    false
}

/// Whether a fault has any effect when only these nodes run; another fault may have killed its
/// targets.
fn has_effect(fault: Fault, targets: &[usize], runs: &[bool]) -> bool {
    match fault {
        Fault::Kill(_)
        | Fault::Pause(_)
        | Fault::Port(_)
        | Fault::Comeback
        | Fault::Clock { .. }
        | Fault::Power { .. }
        | Fault::Disk { .. }
        | Fault::DiskFull(_) => targets.iter().any(|&index| runs[index]),
        Fault::Partition(cut) => network::separates_running(cut, targets, runs),
        // These check for themselves, or affect all nodes.
        Fault::Network(_)
        | Fault::Replace(_)
        | Fault::Promote(_)
        | Fault::Remove(_)
        | Fault::Resize
        | Fault::MoveLeader { .. }
        | Fault::Damage { .. }
        | Fault::Compact
        | Fault::Rotate(_)
        | Fault::Upgrade { .. } => true,
    }
}

/// The nodes that a fault targets right now.
async fn select_targets(fault: Fault, cluster: &Cluster) -> Vec<usize> {
    match fault {
        Fault::Comeback => {
            let deadline = Instant::now() + ELECTION_TIMEOUT;
            let mut leader = cluster.leader().await;
            while leader.is_none() && Instant::now() < deadline {
                sleep(POLL_INTERVAL).await;
                leader = cluster.leader().await;
            }
            leader.into_iter().collect()
        }
        Fault::Kill(target)
        | Fault::Pause(target)
        | Fault::Replace(target)
        | Fault::Promote(target)
        | Fault::Remove(target)
        | Fault::Damage { target, .. }
        | Fault::Clock { target, .. }
        | Fault::Power { target, .. }
        | Fault::Disk { target, .. }
        | Fault::DiskFull(target) => resolve(target, cluster).await,
        Fault::Port(block) => resolve(block.target, cluster).await,
        Fault::Partition(cut) => match network::target(cut) {
            Some(target) => resolve(target, cluster).await,
            None => Vec::new(),
        },
        Fault::Network(_)
        | Fault::Resize
        | Fault::MoveLeader { .. }
        | Fault::Compact
        | Fault::Rotate(_)
        | Fault::Upgrade { .. } => Vec::new(),
    }
}

/// Resolves a target to node indices.
async fn resolve(target: Target, cluster: &Cluster) -> Vec<usize> {
    let count = cluster.nodes.len();
    match target {
        Target::One(node) => vec![node],
        // Without a leader, any node will do.
        Target::Leader => vec![cluster.leader().await.unwrap_or_default()],
        Target::Majority(first) => (first..=first + count / 2)
            .map(|index| index % count)
            .collect(),
        Target::All => (0..count).collect(),
    }
}

fn names(nodes: &[usize], cluster: &Cluster) -> String {
    let names: Vec<&str> = nodes
        .iter()
        .map(|&index| &*cluster.nodes[index].name)
        .collect();
    names.join(", ")
}

/// Repeatedly compacts all but the newest revisions, publishing each target in `compacted` first.
async fn compact(client: Client, compacted: Arc<AtomicI64>) {
    loop {
        if let Ok(status) = client.status().await {
            let revision = status.header.unwrap_or_default().revision - RETAINED_REVISIONS;
            let request = CompactionRequest {
                revision,
                physical: false,
            };
            compacted.fetch_max(revision, Ordering::Relaxed);
            // It may already be compacted, or no node may respond; the next round retries.
            let _ = client.compact(request).await;
        }
        sleep(COMPACT_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nemesis::schedule::Partition;

    #[test]
    fn a_fault_on_stopped_nodes_has_no_effect() {
        let target = Target::One(1);
        let seconds = 9;
        let faults = [
            Fault::Kill(target),
            Fault::DiskFull(target),
            Fault::Clock { target, seconds },
            Fault::Partition(Partition::DropOutbound(target)),
        ];
        for fault in faults {
            assert!(has_effect(fault, &[1], &[true, true, true]), "{fault:?}");
            assert!(!has_effect(fault, &[1], &[true, false, true]), "{fault:?}");
        }
        // There was no leader.
        assert!(!has_effect(Fault::Comeback, &[], &[true; 3]));
    }
}
