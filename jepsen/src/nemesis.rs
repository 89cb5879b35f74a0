//! What each fault does, and how it is healed.
//!
//! Owns the mesh while the workloads run: it alone starts, ends and cuts off nodes. Never decides what
//! comes when; that is the plan. A new kind of fault is an arm in [`inject`] and one in [`heal`].

mod disk;
mod membership;
mod network;
pub(crate) mod schedule;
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

use crate::clock::Clock;
use crate::cluster::{Cluster, Node};
use crate::disk::{DiskFault, Loss};
use crate::nemesis::schedule::{Fault, FaultKind, Step, Target};

/// Between two compactions, while they are the fault.
const COMPACT_INTERVAL: Duration = Duration::from_millis(200);
/// So many revisions are left of history, at most.
const RETAINED_REVISIONS: i64 = 50;
/// How long the nodes may take to choose a leader, …
const ELECTION_TIMEOUT: Duration = Duration::from_secs(6);
/// … and how long that one leads before it is killed.
const NEW_LEADER_TIME: Duration = Duration::from_secs(1);
/// Between two looks at who leads.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the members may take to be whole before they are changed again.
const HEALTHY_TIMEOUT: Duration = Duration::from_secs(15);

/// A fault whose turn came.
#[derive(Debug, Clone)]
pub(crate) struct FaultRecord {
    pub(crate) kind: FaultKind,
    /// What it was, and whom it struck; or why it never was.
    pub(crate) description: String,
    pub(crate) injected: bool,
    pub(crate) from: Duration,
    pub(crate) until: Duration,
}

/// What ends a fault.
enum Recovery {
    /// It never was: nothing could be done just then.
    Skipped,
    /// It was over at once.
    None,
    Start(Vec<usize>),
    /// The process runs, but is of no use any more, and its machine loses power.
    Power(Vec<usize>, Loss),
    /// The nodes go on by themselves then.
    FreeSpace(Vec<usize>),
    RestoreSync(Vec<usize>),
    Resume(Vec<usize>),
    Comeback {
        old: usize,
        others: Vec<usize>,
    },
    HealPartition,
    HealNetwork,
    ResetClocks(Vec<usize>),
    Stop(JoinHandle<()>),
}

/// Plays the schedule, and heals all at `end`. Where a fault takes time to begin, all that is planned after
/// that comes as much later: each lasts as long as it should, and so does the quiet between them. After an
/// error the mesh is left as it was just then.
pub(crate) async fn run(
    steps: &[Step],
    mesh: &mut Cluster,
    clock: Clock,
    end: Duration,
    records: &mut Vec<FaultRecord>,
) -> anyhow::Result<()> {
    let events = steps.iter().enumerate();
    let mut events: Vec<(Duration, bool, usize)> = events
        .flat_map(|(at, step)| [(step.from, true, at), (step.until, false, at)])
        .collect();
    events.sort_unstable();
    let mut active = BTreeMap::new();
    let mut delay = Duration::ZERO;
    for (when, is_start, at) in events {
        let when = when + delay;
        if is_start && when >= end {
            continue;
        }
        clock.sleep_until(when.min(end)).await;
        if is_start {
            let Step { kind, fault, .. } = steps[at];
            let (what, remedy) = inject(fault, mesh, active.is_empty()).await?;
            let from = clock.now();
            delay = from.saturating_sub(steps[at].from);
            let skipped = matches!(remedy, Recovery::Skipped);
            let record = FaultRecord {
                kind,
                description: what,
                // After the end no client is there to feel it.
                injected: !skipped && from < end,
                from,
                until: from,
            };
            match skipped {
                true => records.push(record),
                false => _ = active.insert(at, (record, remedy)),
            }
        } else if let Some((record, remedy)) = active.remove(&at) {
            heal(remedy, mesh)?;
            let until = clock.now();
            records.push(FaultRecord { until, ..record });
        }
    }
    Ok(())
}

/// Begins a fault; says what it is and what ends it. `alone`: there is no other one just now.
async fn inject(
    fault: Fault,
    mesh: &mut Cluster,
    is_only_fault: bool,
) -> anyhow::Result<(String, Recovery)> {
    let targets = select_targets(fault, mesh).await;
    let runs: Vec<bool> = mesh.nodes.iter().map(Node::is_up).collect();
    if !has_effect(fault, &targets, &runs) {
        let what = match fault {
            Fault::Comeback => "nobody led".into(),
            Fault::Partition(_) => "nobody ran on one side of the cut".into(),
            _ => format!("{} did not run", names(&targets, mesh)),
        };
        return Ok((what, Recovery::Skipped));
    }
    let named = |what: &str| format!("{what} {}", names(&targets, mesh));
    Ok(match fault {
        Fault::Kill(_) => {
            let what = named("kill");
            for &at in &targets {
                mesh.kill(at)?;
            }
            (what, Recovery::Start(targets))
        }
        Fault::Pause(_) => {
            for &at in &targets {
                mesh.nodes[at].signal(Signal::STOP)?;
            }
            (named("pause"), Recovery::Resume(targets))
        }
        Fault::Partition(cut) => (
            network::partition(cut, &targets, mesh),
            Recovery::HealPartition,
        ),
        Fault::Network(packet_faults) => {
            (network::degrade(packet_faults, mesh), Recovery::HealNetwork)
        }
        Fault::Resize if !is_only_fault => {
            // Whom another fault struck must be there when that ends.
            let what = "as many members as before: there is another fault";
            (what.into(), Recovery::Skipped)
        }
        Fault::Replace(_)
        | Fault::Promote(_)
        | Fault::Remove(_)
        | Fault::Resize
        | Fault::Damage { .. }
        | Fault::MoveLeader { .. } => {
            // Only one disk may be lost at a time: a majority of them is the mesh.
            let timeout = if is_only_fault {
                HEALTHY_TIMEOUT
            } else {
                Duration::ZERO
            };
            match mesh.wait_until_healthy(timeout).await {
                Ok(()) => membership::change(fault, &targets, mesh).await?,
                Err(error) => {
                    let what = format!("members left as they are: {error:#}");
                    (what, Recovery::Skipped)
                }
            }
        }
        Fault::Upgrade { first } => upgrade::roll(first, mesh).await?,
        Fault::Compact => {
            let everybody: Vec<usize> = (0..mesh.nodes.len()).collect();
            let compacted = Arc::clone(&mesh.compacted);
            let compacting = tokio::spawn(compact(mesh.client(&everybody)?, compacted));
            ("compact".into(), Recovery::Stop(compacting))
        }
        Fault::Comeback => start_comeback(targets[0], mesh).await?,
        Fault::Clock { seconds, .. } => {
            for &at in &targets {
                mesh.nodes[at].set_clock(seconds)?;
            }
            (
                named(&format!("clock {seconds:+} s")),
                Recovery::ResetClocks(targets),
            )
        }
        Fault::DiskFull(_) | Fault::Power { .. } | Fault::Disk { .. } => {
            disk::inject(fault, targets, mesh).await?
        }
    })
}

fn heal(remedy: Recovery, mesh: &mut Cluster) -> anyhow::Result<()> {
    match remedy {
        Recovery::Skipped | Recovery::None => {}
        Recovery::Start(nodes) => {
            for at in nodes {
                mesh.start(at)?;
            }
        }
        Recovery::FreeSpace(nodes) => {
            for at in nodes {
                mesh.nodes[at].free_space()?;
            }
        }
        Recovery::Power(nodes, loss) => {
            for at in nodes {
                mesh.lose_power(at, loss)?;
                mesh.start(at)?;
            }
        }
        Recovery::RestoreSync(nodes) => {
            for at in nodes {
                mesh.nodes[at].inject_disk_fault(DiskFault::Slow(Duration::ZERO))?;
            }
        }
        Recovery::Resume(nodes) => {
            for at in nodes {
                mesh.nodes[at].signal(Signal::CONT)?;
            }
        }
        Recovery::Comeback { old, others } => {
            mesh.nodes[old].signal(Signal::CONT)?;
            for at in others {
                mesh.start(at)?;
            }
        }
        Recovery::HealPartition => network::heal_partition(mesh),
        Recovery::HealNetwork => network::restore(mesh),
        Recovery::ResetClocks(nodes) => {
            for at in nodes {
                mesh.nodes[at].set_clock(0)?;
            }
        }
        Recovery::Stop(task) => task.abort(),
    }
    Ok(())
}

/// Stops the leader until another one was there, and kills all others.
async fn start_comeback(old: usize, mesh: &mut Cluster) -> anyhow::Result<(String, Recovery)> {
    let name = names(&[old], mesh);
    mesh.nodes[old].signal(Signal::STOP)?;
    if !wait_for_new_leader(old, mesh).await {
        mesh.nodes[old].signal(Signal::CONT)?;
        return Ok((format!("nobody led after {name}"), Recovery::Skipped));
    }
    let others: Vec<usize> = (0..mesh.nodes.len()).filter(|&at| at != old).collect();
    for &at in &others {
        mesh.kill(at)?;
    }
    Ok((
        format!("comeback of {name}"),
        Recovery::Comeback { old, others },
    ))
}

/// Waits until another node leads and clients had time to write; false if that takes too long.
async fn wait_for_new_leader(old: usize, mesh: &Cluster) -> bool {
    let deadline = Instant::now() + ELECTION_TIMEOUT;
    while Instant::now() < deadline {
        if mesh.leader().await.is_some_and(|leader| leader != old) {
            sleep(NEW_LEADER_TIME).await;
            return true;
        }
        sleep(POLL_INTERVAL).await;
    }
    false
}

/// Whether anybody feels a fault, where only these nodes run: another one may have ended those whom it strikes.
fn has_effect(fault: Fault, targets: &[usize], runs: &[bool]) -> bool {
    match fault {
        Fault::Kill(_)
        | Fault::Pause(_)
        | Fault::Comeback
        | Fault::Clock { .. }
        | Fault::Power { .. }
        | Fault::Disk { .. }
        | Fault::DiskFull(_) => targets.iter().any(|&at| runs[at]),
        Fault::Partition(cut) => network::separates_running(cut, targets, runs),
        // These look for themselves, or are for all.
        Fault::Network(_)
        | Fault::Replace(_)
        | Fault::Promote(_)
        | Fault::Remove(_)
        | Fault::Resize
        | Fault::MoveLeader { .. }
        | Fault::Damage { .. }
        | Fault::Compact
        | Fault::Upgrade { .. } => true,
    }
}

/// Whom a fault strikes, just now.
async fn select_targets(fault: Fault, mesh: &Cluster) -> Vec<usize> {
    match fault {
        Fault::Comeback => {
            let deadline = Instant::now() + ELECTION_TIMEOUT;
            let mut leader = mesh.leader().await;
            while leader.is_none() && Instant::now() < deadline {
                sleep(POLL_INTERVAL).await;
                leader = mesh.leader().await;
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
        | Fault::DiskFull(target) => resolve(target, mesh).await,
        Fault::Partition(cut) => match network::target(cut) {
            Some(target) => resolve(target, mesh).await,
            None => Vec::new(),
        },
        Fault::Network(_)
        | Fault::Resize
        | Fault::MoveLeader { .. }
        | Fault::Compact
        | Fault::Upgrade { .. } => Vec::new(),
    }
}

/// Who that is, just now.
async fn resolve(target: Target, mesh: &Cluster) -> Vec<usize> {
    let count = mesh.nodes.len();
    match target {
        Target::One(node) => vec![node],
        // Where nobody leads, anybody will do.
        Target::Leader => vec![mesh.leader().await.unwrap_or_default()],
        Target::Majority(first) => (first..=first + count / 2).map(|at| at % count).collect(),
        Target::All => (0..count).collect(),
    }
}

fn names(nodes: &[usize], mesh: &Cluster) -> String {
    let names: Vec<&str> = nodes.iter().map(|&at| &*mesh.nodes[at].name).collect();
    names.join(", ")
}

/// Compacts all but the newest history, over and over, and tells before how far.
async fn compact(client: Client, compacted: Arc<AtomicI64>) {
    loop {
        if let Ok(status) = client.status().await {
            let revision = status.header.unwrap_or_default().revision - RETAINED_REVISIONS;
            let request = CompactionRequest {
                revision,
                physical: false,
            };
            compacted.fetch_max(revision, Ordering::Relaxed);
            // Refused where it is done already, and nobody may be there: the next one counts.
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
    fn nobody_feels_what_strikes_nodes_that_do_not_run() {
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
        // Nobody led.
        assert!(!has_effect(Fault::Comeback, &[], &[true; 3]));
    }
}
