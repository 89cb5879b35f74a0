//! What each fault does, and how it is healed.
//!
//! Owns the mesh while the workloads run: it alone starts, ends and cuts off nodes. Never decides what
//! comes when; that is the plan. A new kind of fault is an arm in [`strike`] and one in [`heal`].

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
use crate::cluster::{Mesh, Node};
use crate::disk::{Loss, Trouble};
use crate::nemesis::schedule::{Fault, Kind, Step, Target};

/// Between two compactions, while they are the fault.
const COMPACT_EVERY: Duration = Duration::from_millis(200);
/// So many revisions are left of history, at most.
const HISTORY_LEFT: i64 = 50;
/// How long the nodes may take to choose a leader, …
const SUCCEEDED_WITHIN: Duration = Duration::from_secs(6);
/// … and how long that one leads before it is killed.
const REIGN: Duration = Duration::from_secs(1);
/// Between two looks at who leads.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// How long the members may take to be whole before they are changed again.
const WHOLE_WITHIN: Duration = Duration::from_secs(15);

/// A fault whose turn came.
#[derive(Debug, Clone)]
pub(crate) struct Happened {
    pub(crate) kind: Kind,
    /// What it was, and whom it struck; or why it never was.
    pub(crate) what: String,
    pub(crate) was: bool,
    pub(crate) from: Duration,
    pub(crate) until: Duration,
}

/// What ends a fault.
enum Remedy {
    /// It never was: nothing could be done just then.
    Missed,
    /// It was over at once.
    None,
    Start(Vec<usize>),
    /// The process runs, but is of no use any more, and its machine loses power.
    Power(Vec<usize>, Loss),
    /// The nodes go on by themselves then.
    Room(Vec<usize>),
    Quick(Vec<usize>),
    Thaw(Vec<usize>),
    Comeback {
        old: usize,
        others: Vec<usize>,
    },
    Join,
    Calm,
    Clocks(Vec<usize>),
    Stop(JoinHandle<()>),
}

/// Plays the schedule, and heals all at `end`. Where a fault takes time to begin, all that is planned after
/// that comes as much later: each lasts as long as it should, and so does the quiet between them. After an
/// error the mesh is left as it was just then.
pub(crate) async fn play(
    steps: &[Step],
    mesh: &mut Mesh,
    clock: Clock,
    end: Duration,
    happened: &mut Vec<Happened>,
) -> anyhow::Result<()> {
    let moments = steps.iter().enumerate();
    let mut moments: Vec<(Duration, bool, usize)> = moments
        .flat_map(|(at, step)| [(step.from, true, at), (step.until, false, at)])
        .collect();
    moments.sort_unstable();
    let mut under_way = BTreeMap::new();
    let mut late = Duration::ZERO;
    for (when, begins, at) in moments {
        let when = when + late;
        if begins && when >= end {
            continue;
        }
        clock.reach(when.min(end)).await;
        if begins {
            let Step { kind, fault, .. } = steps[at];
            let (what, remedy) = strike(fault, mesh, under_way.is_empty()).await?;
            let from = clock.now();
            late = from.saturating_sub(steps[at].from);
            let missed = matches!(remedy, Remedy::Missed);
            let begun = Happened {
                kind,
                what,
                // After the end no client is there to feel it.
                was: !missed && from < end,
                from,
                until: from,
            };
            match missed {
                true => happened.push(begun),
                false => _ = under_way.insert(at, (begun, remedy)),
            }
        } else if let Some((begun, remedy)) = under_way.remove(&at) {
            heal(remedy, mesh)?;
            let until = clock.now();
            happened.push(Happened { until, ..begun });
        }
    }
    Ok(())
}

/// Begins a fault; says what it is and what ends it. `alone`: there is no other one just now.
async fn strike(fault: Fault, mesh: &mut Mesh, alone: bool) -> anyhow::Result<(String, Remedy)> {
    let struck = struck(fault, mesh).await;
    let runs: Vec<bool> = mesh.nodes.iter().map(Node::is_up).collect();
    if !is_felt(fault, &struck, &runs) {
        let what = match fault {
            Fault::Comeback => "nobody led".into(),
            Fault::Partition(_) => "nobody ran on one side of the cut".into(),
            _ => format!("{} did not run", names(&struck, mesh)),
        };
        return Ok((what, Remedy::Missed));
    }
    let named = |what: &str| format!("{what} {}", names(&struck, mesh));
    Ok(match fault {
        Fault::Kill(_) => {
            let what = named("kill");
            for &at in &struck {
                mesh.kill(at)?;
            }
            (what, Remedy::Start(struck))
        }
        Fault::Pause(_) => {
            for &at in &struck {
                mesh.nodes[at].signal(Signal::STOP)?;
            }
            (named("pause"), Remedy::Thaw(struck))
        }
        Fault::Partition(cut) => (network::sever(cut, &struck, mesh), Remedy::Join),
        Fault::Network(weather) => (network::disturb(weather, mesh), Remedy::Calm),
        Fault::Resize if !alone => {
            // Whom another fault struck must be there when that ends.
            let what = "as many members as before: there is another fault";
            (what.into(), Remedy::Missed)
        }
        Fault::Replace(_)
        | Fault::Promote(_)
        | Fault::Remove(_)
        | Fault::Resize
        | Fault::Damage { .. }
        | Fault::MoveLeader { .. } => {
            // Only one disk may be lost at a time: a majority of them is the mesh.
            let patience = if alone { WHOLE_WITHIN } else { Duration::ZERO };
            match mesh.whole(patience).await {
                Ok(()) => membership::change(fault, &struck, mesh).await?,
                Err(fault) => {
                    let what = format!("members left as they are: {fault:#}");
                    (what, Remedy::Missed)
                }
            }
        }
        Fault::Upgrade { first } => upgrade::roll(first, mesh).await?,
        Fault::Compact => {
            let everybody: Vec<usize> = (0..mesh.nodes.len()).collect();
            let compacted = Arc::clone(&mesh.compacted);
            let compacting = tokio::spawn(compact(mesh.client(&everybody)?, compacted));
            ("compact".into(), Remedy::Stop(compacting))
        }
        Fault::Comeback => come_back(struck[0], mesh).await?,
        Fault::Clock { seconds, .. } => {
            for &at in &struck {
                mesh.nodes[at].set_clock(seconds)?;
            }
            (
                named(&format!("clock {seconds:+} s")),
                Remedy::Clocks(struck),
            )
        }
        Fault::DiskFull(_) | Fault::Power { .. } | Fault::Disk { .. } => {
            disk::strike(fault, struck, mesh).await?
        }
    })
}

fn heal(remedy: Remedy, mesh: &mut Mesh) -> anyhow::Result<()> {
    match remedy {
        Remedy::Missed | Remedy::None => {}
        Remedy::Start(nodes) => {
            for at in nodes {
                mesh.start(at)?;
            }
        }
        Remedy::Room(nodes) => {
            for at in nodes {
                mesh.nodes[at].make_room()?;
            }
        }
        Remedy::Power(nodes, loss) => {
            for at in nodes {
                mesh.lose_power(at, loss)?;
                mesh.start(at)?;
            }
        }
        Remedy::Quick(nodes) => {
            for at in nodes {
                mesh.nodes[at].trouble(Trouble::Slow(Duration::ZERO))?;
            }
        }
        Remedy::Thaw(nodes) => {
            for at in nodes {
                mesh.nodes[at].signal(Signal::CONT)?;
            }
        }
        Remedy::Comeback { old, others } => {
            mesh.nodes[old].signal(Signal::CONT)?;
            for at in others {
                mesh.start(at)?;
            }
        }
        Remedy::Join => network::join(mesh),
        Remedy::Calm => network::calm(mesh),
        Remedy::Clocks(nodes) => {
            for at in nodes {
                mesh.nodes[at].set_clock(0)?;
            }
        }
        Remedy::Stop(task) => task.abort(),
    }
    Ok(())
}

/// Stops the leader until another one was there, and kills all others.
async fn come_back(old: usize, mesh: &mut Mesh) -> anyhow::Result<(String, Remedy)> {
    let name = names(&[old], mesh);
    mesh.nodes[old].signal(Signal::STOP)?;
    if !succeeded(old, mesh).await {
        mesh.nodes[old].signal(Signal::CONT)?;
        return Ok((format!("nobody led after {name}"), Remedy::Missed));
    }
    let others: Vec<usize> = (0..mesh.nodes.len()).filter(|&at| at != old).collect();
    for &at in &others {
        mesh.kill(at)?;
    }
    Ok((
        format!("comeback of {name}"),
        Remedy::Comeback { old, others },
    ))
}

/// Waits until another node leads and clients had time to write; false if that takes too long.
async fn succeeded(old: usize, mesh: &Mesh) -> bool {
    let deadline = Instant::now() + SUCCEEDED_WITHIN;
    while Instant::now() < deadline {
        if mesh.leader().await.is_some_and(|leader| leader != old) {
            sleep(REIGN).await;
            return true;
        }
        sleep(LOOK_EVERY).await;
    }
    false
}

/// Whether anybody feels a fault, where only these nodes run: another one may have ended those whom it strikes.
fn is_felt(fault: Fault, struck: &[usize], runs: &[bool]) -> bool {
    match fault {
        Fault::Kill(_)
        | Fault::Pause(_)
        | Fault::Comeback
        | Fault::Clock { .. }
        | Fault::Power { .. }
        | Fault::Disk { .. }
        | Fault::DiskFull(_) => struck.iter().any(|&at| runs[at]),
        Fault::Partition(cut) => network::parts(cut, struck, runs),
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
async fn struck(fault: Fault, mesh: &Mesh) -> Vec<usize> {
    match fault {
        Fault::Comeback => {
            let deadline = Instant::now() + SUCCEEDED_WITHIN;
            let mut leader = mesh.leader().await;
            while leader.is_none() && Instant::now() < deadline {
                sleep(LOOK_EVERY).await;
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
async fn resolve(target: Target, mesh: &Mesh) -> Vec<usize> {
    let count = mesh.nodes.len();
    match target {
        Target::One(node) => vec![node],
        // Where nobody leads, anybody will do.
        Target::Leader => vec![mesh.leader().await.unwrap_or_default()],
        Target::Majority(first) => (first..=first + count / 2).map(|at| at % count).collect(),
        Target::All => (0..count).collect(),
    }
}

fn names(nodes: &[usize], mesh: &Mesh) -> String {
    let names: Vec<&str> = nodes.iter().map(|&at| &*mesh.nodes[at].name).collect();
    names.join(", ")
}

/// Compacts all but the newest history, over and over, and tells before how far.
async fn compact(client: Client, compacted: Arc<AtomicI64>) {
    loop {
        if let Ok(status) = client.status().await {
            let revision = status.header.unwrap_or_default().revision - HISTORY_LEFT;
            let request = CompactionRequest {
                revision,
                physical: false,
            };
            compacted.fetch_max(revision, Ordering::Relaxed);
            // Refused where it is done already, and nobody may be there: the next one counts.
            let _ = client.compact(request).await;
        }
        sleep(COMPACT_EVERY).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nemesis::schedule::Cut;

    #[test]
    fn nobody_feels_what_strikes_nodes_that_do_not_run() {
        let one = Target::One(1);
        let seconds = 9;
        let faults = [
            Fault::Kill(one),
            Fault::DiskFull(one),
            Fault::Clock {
                target: one,
                seconds,
            },
            Fault::Partition(Cut::Mute(one)),
        ];
        for fault in faults {
            assert!(is_felt(fault, &[1], &[true, true, true]), "{fault:?}");
            assert!(!is_felt(fault, &[1], &[true, false, true]), "{fault:?}");
        }
        // Nobody led.
        assert!(!is_felt(Fault::Comeback, &[], &[true; 3]));
    }
}
