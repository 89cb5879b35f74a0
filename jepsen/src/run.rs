//! One run: nodes, workloads and faults at the same time, then peace, then judgement.
//!
//! Owns the order of these. Never knows what a workload does, nor what a fault is.

use std::iter;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Context;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};

use crate::Arguments;
use crate::builds::Builds;
use crate::checker::{Violation, revisions};
use crate::client::{Ledger, lock};
use crate::clock::Clock;
use crate::cluster::{self, Damage, Mesh, Node, unnoticed};
use crate::disk::Library;
use crate::elections;
use crate::nemesis::schedule::{Kind, plan};
use crate::nemesis::{self, Happened};
use crate::network::Network;
use crate::report;
use crate::verdict::{Finished, Verdict};
use crate::workload::{Place, Workload, World};

/// How long the nodes may take to found a mesh, …
const FOUNDED_WITHIN: Duration = Duration::from_secs(60);
/// … and to be whole again once all faults are over.
const HEALED_WITHIN: Duration = Duration::from_secs(120);
/// How long workloads may take to end after that. They end by themselves, also without a quorum; if one
/// does not, the others are judged all the same.
const ENDED_WITHIN: Duration = Duration::from_secs(600);
/// What no log of a node may say, whatever goes wrong around it.
const ALARMS: [&str; 2] = ["panicked at", "this member is damaged"];

/// Runs it; whether all promises were kept.
pub(crate) async fn run(arguments: &Arguments, folder: &Path) -> anyhow::Result<bool> {
    let nodes = usize::from(arguments.nodes);
    let kinds = kinds(arguments)?;
    let mut mesh = bootstrap(arguments, &kinds, folder).await?;
    let first_term = match arguments.latency {
        Some(_) if kinds.is_empty() => Some(elections::term(&mesh).await?),
        _ => None,
    };

    let clock = Clock::start();
    let ledger = Arc::<Mutex<Ledger>>::default();
    let (heal, healed) = watch::channel(None);
    let place = |node: &Node| Place {
        ip: node.ip,
        starts: Arc::clone(&node.starts),
        log: node.log.as_path().into(),
    };
    let world = World {
        clock,
        seed: arguments.seed,
        nodes: mesh.nodes.iter().map(place).collect(),
        spare: mesh.spare.as_ref().map(place),
        has_grown: Arc::clone(&mesh.has_grown),
        until: arguments.time,
        ledger: Arc::clone(&ledger),
        compacted: Arc::clone(&mesh.compacted),
        healed,
    };
    let workloads = arguments.workloads.items.iter();
    let workloads: Vec<_> = workloads
        .map(|&one| (one, tokio::spawn(one.run(world.clone()))))
        .collect();
    let steps = plan(arguments.seed, &kinds, nodes, arguments.time);
    let mut happened = Vec::new();
    // From here on no fault of ours ends the run: what the clients saw is judged all the same.
    let played = nemesis::play(&steps, &mut mesh, clock, arguments.time, &mut happened).await;
    clock.reach(arguments.time).await;
    let revived = mesh.revive();
    let whole = mesh.whole(HEALED_WITHIN).await;
    heal.send_replace(Some(whole.is_ok()));

    let (finished, mut undone) = ended(workloads).await;
    let elections = match first_term {
        Some(first) => Some(elections::verdict(first, elections::term(&mesh).await)),
        None => None,
    };
    undone.extend(finished.iter().filter_map(|one| told(one.write(folder))));
    undone.extend(told(lock(&ledger).write(folder)));
    undone.extend([played, revived, mesh.end()].into_iter().filter_map(told));
    let mut not_whole = told(whole);
    if !undone.is_empty() {
        // That may be why.
        undone.extend(not_whole.take());
    }
    let mut verdicts = vec![healthy(&mesh, not_whole)];
    verdicts.extend(elections);
    verdicts.extend(unsound(undone));
    verdicts.extend(missing(arguments, &kinds, &happened));
    verdicts.extend(judge(finished, &lock(&ledger)));
    let kept = verdicts.iter().all(|one| one.violation.is_none());
    report::write(arguments, &mesh.builds, folder, verdicts, &happened)?;
    Ok(kept)
}

/// Starts the nodes, equipped for these faults, and waits until they are one mesh.
async fn bootstrap(arguments: &Arguments, kinds: &[Kind], folder: &Path) -> anyhow::Result<Mesh> {
    let nodes = usize::from(arguments.nodes);
    let faketime = cluster::faketime().filter(|_| kinds.contains(&Kind::Clock));
    let spare = usize::from(kinds.contains(&Kind::Members));
    let round_trip = arguments.latency.unwrap_or_default();
    let network = Network::with_latency(nodes + spare, arguments.seed, round_trip)?;
    let watched = [Kind::Power, Kind::Fsync]
        .iter()
        .any(|kind| kinds.contains(kind));
    let disks = watched.then(|| Library::build(folder)).transpose()?;
    let builds = Builds::new(&arguments.program, next(arguments, kinds))?;
    let mut mesh = Mesh::new(builds, network, nodes, folder, faketime, disks.as_ref())?;
    if kinds.contains(&Kind::DiskFull) {
        mesh.give_rooms()?;
    }
    for at in 0..nodes {
        mesh.start(at)?;
    }
    let founded = mesh.whole(FOUNDED_WITHIN).await;
    founded.with_context(|| format!("see the logs in {}", folder.display()))?;
    Ok(mesh)
}

/// Why something was not done, if so.
fn told(done: anyhow::Result<()>) -> Option<String> {
    done.err().map(|fault| format!("{fault:#}"))
}

/// What the workloads leave, and why some leave nothing.
async fn ended(
    workloads: Vec<(Workload, JoinHandle<anyhow::Result<Finished>>)>,
) -> (Vec<Finished>, Vec<String>) {
    let (mut finished, mut undone) = (Vec::new(), Vec::new());
    let deadline = Instant::now() + ENDED_WITHIN;
    for (workload, task) in workloads {
        let ended = match timeout_at(deadline, task).await {
            Ok(joined) => joined.unwrap_or_else(|panic| Err(panic.into())),
            Err(_elapsed) => Err(anyhow::anyhow!("it did not end within {ENDED_WITHIN:?}")),
        };
        match ended {
            Ok(done) => finished.push(done),
            Err(fault) => undone.push(format!("{workload:?}: {fault:#}")),
        }
    }
    (finished, undone)
}

/// What can go wrong here.
fn kinds(arguments: &Arguments) -> anyhow::Result<Vec<Kind>> {
    let mut kinds = arguments.faults.items.clone();
    let needs = [
        (
            Kind::Clock,
            cluster::faketime().is_some(),
            "the fault `clock` needs libfaketime (Debian: apt install libfaketime)",
        ),
        (
            Kind::Upgrade,
            arguments.next.is_some(),
            "the fault `upgrade` needs --next, a build that tests/next-version makes",
        ),
    ];
    for (kind, is_there, missing) in needs {
        if !is_there && kinds.contains(&kind) {
            anyhow::ensure!(arguments.faults.is_all, missing);
            report::say(&format!("left out: {missing}"));
            kinds.retain(|one| *one != kind);
        }
    }
    Ok(kinds)
}

/// The build of the next version. Without an upgrade no node may run it, whatever becomes of its disk.
fn next<'a>(arguments: &'a Arguments, kinds: &[Kind]) -> Option<&'a Path> {
    let next = arguments.next.as_deref();
    next.filter(|_| kinds.contains(&Kind::Upgrade))
}

/// Nothing is known of a fault that was named and never was. `all` are too many for a short run.
fn missing(arguments: &Arguments, kinds: &[Kind], happened: &[Happened]) -> Option<Verdict> {
    let was = |kind: &Kind| happened.iter().any(|one| one.was && one.kind == *kind);
    let missing = kinds.iter().copied().filter(|kind| !was(kind));
    let missing: Vec<String> = missing.map(Kind::name).collect();
    if missing.is_empty() {
        return None;
    }
    let what = format!("these faults never were: {}", missing.join(", "));
    if arguments.faults.is_all {
        report::say(&what);
        return None;
    }
    Some(Verdict {
        name: "faults",
        violation: Some(Violation::undecided(&what)),
        ..Verdict::default()
    })
}

/// Where the harness itself failed, nodes and clients did not go through what they should have.
fn unsound(undone: Vec<String>) -> Option<Verdict> {
    let first = undone.first()?;
    let violation = Violation::undecided(&format!("the run is not sound: {first}"));
    Some(Verdict {
        name: "harness",
        violation: Some(Violation {
            evidence: undone,
            ..violation
        }),
        ..Verdict::default()
    })
}

/// Nodes go on, come back, and never find themselves wrong.
fn healthy(mesh: &Mesh, not_whole: Option<String>) -> Verdict {
    let mut evidence: Vec<String> = not_whole.into_iter().collect();
    evidence.extend(mesh.lost.iter().cloned());
    let started = |node: &&Node| node.starts.load(Ordering::Relaxed) > 0;
    for node in mesh.nodes.iter().filter(started) {
        let amiss = amiss(&node.log, &node.damages).into_iter();
        evidence.extend(amiss.map(|what| format!("{}: {what}", node.name)));
    }
    Verdict {
        name: "nodes",
        violation: (!evidence.is_empty()).then(|| Violation {
            what: "not all is well after all faults are over".into(),
            evidence,
        }),
        ..Verdict::default()
    }
}

/// What a node says that must not be, and what it does not say of its `damages`.
fn amiss(log: &Path, damages: &[Damage]) -> Vec<String> {
    let log = match std::fs::read(log) {
        Ok(log) => log,
        Err(fault) => return vec![format!("cannot read its log: {fault}")],
    };
    let text = String::from_utf8_lossy(&log);
    let alarms = alarms(&text).into_iter().map(str::to_owned);
    alarms.chain(unnoticed(&log, damages)).collect()
}

/// The lines of a log that tell of something which must not be.
fn alarms(log: &str) -> Vec<&str> {
    let mut alarms: Vec<&str> = log.lines().collect();
    alarms.retain(|line| ALARMS.iter().any(|alarm| line.contains(alarm)));
    // sled answers rows that a power loss tore with a panic, and the node makes them anew.
    let refused = |line: &&str| line.contains("panicked at") && line.contains("/sled-");
    let remade =
        |line: &&str| line.contains("found damage, and recovered") && line.contains("(a panic: ");
    if alarms.iter().copied().filter(|it| refused(it)).count() <= log.lines().filter(remade).count()
    {
        alarms.retain(|line| !refused(line));
    }
    alarms
}

fn judge(finished: Vec<Finished>, ledger: &Ledger) -> Vec<Verdict> {
    let revisions = Verdict {
        name: "revisions",
        violation: revisions::check(&ledger.stamped).err(),
        ..Verdict::default()
    };
    let workloads = finished.into_iter().map(|one| one.judge(ledger));
    iter::once(revisions).chain(workloads).collect()
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::checker::linearizable::{Answer, Ask};
    use crate::history::Call;

    #[test]
    fn a_fault_that_was_named_and_never_was_leaves_the_run_undecided() {
        let turn = |kind, was| Happened {
            kind,
            what: String::new(),
            was,
            from: Duration::ZERO,
            until: Duration::ZERO,
        };
        let happened = [turn(Kind::Kill, true), turn(Kind::Members, false)];
        let verdict = |faults| {
            let arguments = Arguments::parse_from(["jepsen", "--faults", faults]);
            let kinds = arguments.faults.items.clone();
            missing(&arguments, &kinds, &happened).and_then(|verdict| verdict.violation)
        };
        let violation = verdict("kill,members").expect("a verdict");
        assert!(violation.is_undecided());
        assert!(violation.what.ends_with(": members"), "{violation}");
        assert_eq!([verdict("kill"), verdict("all")], [None, None]);
    }

    #[tokio::test]
    async fn a_workload_that_fails_costs_no_other_its_history() {
        let folder = tempfile::tempdir().expect("a folder");
        let finished = || {
            let nothing: Vec<Call<Ask, Answer>> = Vec::new();
            Ok(Finished::new("register", nothing, (), |_, (), _| Ok(())))
        };
        let workloads = vec![
            (Workload::Set, tokio::spawn(async { panic!("of ours") })),
            (Workload::Register, tokio::spawn(async move { finished() })),
        ];
        let (finished, undone) = ended(workloads).await;
        finished[0].write(folder.path()).expect("a history");
        assert!(folder.path().join("register.edn").exists());
        assert!(undone[0].starts_with("Set: ") && undone[0].contains("of ours"));
        let unsound = unsound(undone).and_then(|verdict| verdict.violation);
        assert!(unsound.is_some_and(|it| it.is_undecided()));
    }

    #[test]
    fn only_an_upgrade_gets_the_next_version() {
        let given = |faults| {
            let arguments = ["jepsen", "--next", "newer", "--faults", faults];
            let arguments = Arguments::parse_from(arguments);
            next(&arguments, &arguments.faults.items).is_some()
        };
        assert_eq!(
            ["members,kill", "upgrade", "all"].map(given),
            [false, true, true]
        );
    }

    #[test]
    fn a_log_of_any_bytes_is_read_and_one_that_cannot_be_is_told() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("n1.log");
        let missing = amiss(&path, &[]);
        assert!(missing[0].starts_with("cannot read its log"), "{missing:?}");
        std::fs::write(&path, b"\xff\nthread 'x' panicked at y").expect("a log");
        assert_eq!(amiss(&path, &[]), ["thread 'x' panicked at y"]);
    }

    #[test]
    fn a_panic_counts_unless_it_was_of_rows_that_were_made_anew() {
        let refused =
            "thread '<unnamed>' (7) panicked at /registry/sled-0.34.7/src/segment.rs:367:13:";
        let remade = "WARN found damage, and recovered fault=\"the rows are damaged (a panic: left == right)\"";
        let ours = "thread 'control' (8) panicked at crates/node/src/run.rs:1:1:";
        let log = |lines: &[&str]| lines.join("\n");
        assert!(alarms(&log(&[refused, remade])).is_empty());
        assert_eq!(
            alarms(&log(&[refused, refused, remade])),
            [refused, refused]
        );
        assert_eq!(alarms(&log(&[refused, ours, remade])), [ours]);
    }
}
