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
use crate::checker::{Anomaly, revisions};
use crate::client::{Ledger, lock};
use crate::clock::Clock;
use crate::cluster::{self, Cluster, Corruption, Node, undetected};
use crate::disk::Library;
use crate::elections;
use crate::nemesis::schedule::{FaultKind, generate};
use crate::nemesis::{self, FaultRecord};
use crate::network::Network;
use crate::report;
use crate::verdict::{Verdict, WorkloadResult};
use crate::workload::{NodeInfo, TestContext, Workload};

/// How long the nodes may take to found a mesh, …
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(60);
/// … and to be whole again once all faults are over.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);
/// How long workloads may take to end after that. They end by themselves, also without a quorum; if one
/// does not, the others are judged all the same.
const WORKLOAD_TIMEOUT: Duration = Duration::from_secs(600);
/// What no log of a node may say, whatever goes wrong around it.
const ALARMS: [&str; 2] = ["panicked at", "this member is damaged"];

/// Runs it; whether all promises were kept.
pub(crate) async fn run(arguments: &Arguments, dir: &Path) -> anyhow::Result<bool> {
    let nodes = usize::from(arguments.nodes);
    let kinds = kinds(arguments)?;
    let mut mesh = bootstrap(arguments, &kinds, dir).await?;
    let first_term = match arguments.latency {
        Some(_) if kinds.is_empty() => Some(elections::term(&mesh).await?),
        _ => None,
    };

    let clock = Clock::start();
    let ledger = Arc::<Mutex<Ledger>>::default();
    let (heal, healed) = watch::channel(None);
    let node_info = |node: &Node| NodeInfo {
        ip: node.ip,
        starts: Arc::clone(&node.starts),
        log: node.log.as_path().into(),
    };
    let world = TestContext {
        clock,
        seed: arguments.seed,
        nodes: mesh.nodes.iter().map(node_info).collect(),
        spare: mesh.spare.as_ref().map(node_info),
        has_grown: Arc::clone(&mesh.has_grown),
        until: arguments.time,
        ledger: Arc::clone(&ledger),
        compacted: Arc::clone(&mesh.compacted),
        healed,
    };
    let workloads = arguments.workloads.items.iter();
    let workloads: Vec<_> = workloads
        .map(|&workload| (workload, tokio::spawn(workload.run(world.clone()))))
        .collect();
    let steps = generate(arguments.seed, &kinds, nodes, arguments.time);
    let mut records = Vec::new();
    // From here on no fault of ours ends the run: what the clients saw is judged all the same.
    let injected = nemesis::run(&steps, &mut mesh, clock, arguments.time, &mut records).await;
    clock.sleep_until(arguments.time).await;
    let healed_all = mesh.heal_all();
    let recovered = mesh.wait_until_healthy(RECOVERY_TIMEOUT).await;
    heal.send_replace(Some(recovered.is_ok()));

    let (finished, mut harness_errors) = join_workloads(workloads).await;
    let elections = match first_term {
        Some(first) => Some(elections::verdict(first, elections::term(&mesh).await)),
        None => None,
    };
    harness_errors.extend(
        finished
            .iter()
            .filter_map(|item| error_text(item.write(dir))),
    );
    harness_errors.extend(error_text(lock(&ledger).write(dir)));
    harness_errors.extend(
        [injected, healed_all, mesh.shut_down()]
            .into_iter()
            .filter_map(error_text),
    );
    let mut recovery_error = error_text(recovered);
    if !harness_errors.is_empty() {
        // That may be why.
        harness_errors.extend(recovery_error.take());
    }
    let mut verdicts = vec![nodes_verdict(&mesh, recovery_error)];
    verdicts.extend(elections);
    verdicts.extend(harness_verdict(harness_errors));
    verdicts.extend(missing_faults_verdict(arguments, &kinds, &records));
    verdicts.extend(check_histories(finished, &lock(&ledger)));
    let passed = verdicts.iter().all(|item| item.anomaly.is_none());
    report::write(arguments, &mesh.builds, dir, verdicts, &records)?;
    Ok(passed)
}

/// Starts the nodes, equipped for these faults, and waits until they are one mesh.
async fn bootstrap(
    arguments: &Arguments,
    kinds: &[FaultKind],
    dir: &Path,
) -> anyhow::Result<Cluster> {
    let nodes = usize::from(arguments.nodes);
    let faketime = cluster::faketime().filter(|_| kinds.contains(&FaultKind::Clock));
    let spare = usize::from(kinds.contains(&FaultKind::Members));
    let round_trip = arguments.latency.unwrap_or_default();
    let network = Network::with_latency(nodes + spare, arguments.seed, round_trip)?;
    let is_traced = [FaultKind::Power, FaultKind::Fsync]
        .iter()
        .any(|kind| kinds.contains(kind));
    let disks = is_traced.then(|| Library::build(dir)).transpose()?;
    let builds = Builds::new(&arguments.program, next(arguments, kinds))?;
    let mut mesh = Cluster::new(builds, network, nodes, dir, faketime, disks.as_ref())?;
    if kinds.contains(&FaultKind::DiskFull) {
        mesh.mount_tmpfs()?;
    }
    for at in 0..nodes {
        mesh.start(at)?;
    }
    let bootstrapped = mesh.wait_until_healthy(BOOTSTRAP_TIMEOUT).await;
    bootstrapped.with_context(|| format!("see the logs in {}", dir.display()))?;
    Ok(mesh)
}

/// Why something was not done, if so.
fn error_text(done: anyhow::Result<()>) -> Option<String> {
    done.err().map(|error| format!("{error:#}"))
}

/// What the workloads leave, and why some leave nothing.
async fn join_workloads(
    workloads: Vec<(Workload, JoinHandle<anyhow::Result<WorkloadResult>>)>,
) -> (Vec<WorkloadResult>, Vec<String>) {
    let (mut finished, mut errors) = (Vec::new(), Vec::new());
    let deadline = Instant::now() + WORKLOAD_TIMEOUT;
    for (workload, task) in workloads {
        let ended = match timeout_at(deadline, task).await {
            Ok(joined) => joined.unwrap_or_else(|panic| Err(panic.into())),
            Err(_elapsed) => Err(anyhow::anyhow!(
                "it did not end within {WORKLOAD_TIMEOUT:?}"
            )),
        };
        match ended {
            Ok(done) => finished.push(done),
            Err(error) => errors.push(format!("{workload:?}: {error:#}")),
        }
    }
    (finished, errors)
}

/// What can go wrong here.
fn kinds(arguments: &Arguments) -> anyhow::Result<Vec<FaultKind>> {
    let mut kinds = arguments.faults.items.clone();
    let needs = [
        (
            FaultKind::Clock,
            cluster::faketime().is_some(),
            "the fault `clock` needs libfaketime (Debian: apt install libfaketime)",
        ),
        (
            FaultKind::Upgrade,
            arguments.next.is_some(),
            "the fault `upgrade` needs --next, a build that tests/next-version makes",
        ),
    ];
    for (kind, is_there, missing) in needs {
        if !is_there && kinds.contains(&kind) {
            anyhow::ensure!(arguments.faults.is_all, missing);
            report::print_line(&format!("left out: {missing}"));
            kinds.retain(|item| *item != kind);
        }
    }
    Ok(kinds)
}

/// The build of the next version. Without an upgrade no node may run it, whatever becomes of its disk.
fn next<'a>(arguments: &'a Arguments, kinds: &[FaultKind]) -> Option<&'a Path> {
    let next = arguments.next.as_deref();
    next.filter(|_| kinds.contains(&FaultKind::Upgrade))
}

/// Nothing is known of a fault that was named and never was. `all` are too many for a short run.
fn missing_faults_verdict(
    arguments: &Arguments,
    kinds: &[FaultKind],
    records: &[FaultRecord],
) -> Option<Verdict> {
    let was = |kind: &FaultKind| {
        records
            .iter()
            .any(|item| item.injected && item.kind == *kind)
    };
    let missing = kinds.iter().copied().filter(|kind| !was(kind));
    let missing: Vec<String> = missing.map(FaultKind::name).collect();
    if missing.is_empty() {
        return None;
    }
    let what = format!("these faults never were: {}", missing.join(", "));
    if arguments.faults.is_all {
        report::print_line(&what);
        return None;
    }
    Some(Verdict {
        name: "faults",
        anomaly: Some(Anomaly::undecided(&what)),
        ..Verdict::default()
    })
}

/// Where the harness itself failed, nodes and clients did not go through what they should have.
fn harness_verdict(errors: Vec<String>) -> Option<Verdict> {
    let first = errors.first()?;
    let anomaly = Anomaly::undecided(&format!("the run is not sound: {first}"));
    Some(Verdict {
        name: "harness",
        anomaly: Some(Anomaly {
            evidence: errors,
            ..anomaly
        }),
        ..Verdict::default()
    })
}

/// Nodes go on, come back, and never find themselves wrong.
fn nodes_verdict(mesh: &Cluster, recovery_error: Option<String>) -> Verdict {
    let mut evidence: Vec<String> = recovery_error.into_iter().collect();
    evidence.extend(mesh.crashes.iter().cloned());
    let started = |node: &&Node| node.starts.load(Ordering::Relaxed) > 0;
    for node in mesh.nodes.iter().filter(started) {
        let problems = log_problems(&node.log, &node.corruptions).into_iter();
        evidence.extend(problems.map(|what| format!("{}: {what}", node.name)));
    }
    Verdict {
        name: "nodes",
        anomaly: (!evidence.is_empty()).then(|| Anomaly {
            summary: "not all is well after all faults are over".into(),
            evidence,
        }),
        ..Verdict::default()
    }
}

/// What a node says that must not be, and what it does not say of its `damages`.
fn log_problems(log: &Path, corruptions: &[Corruption]) -> Vec<String> {
    let log = match std::fs::read(log) {
        Ok(log) => log,
        Err(error) => return vec![format!("cannot read its log: {error}")],
    };
    let text = String::from_utf8_lossy(&log);
    let alarms = alarms(&text).into_iter().map(str::to_owned);
    alarms.chain(undetected(&log, corruptions)).collect()
}

/// The lines of a log that tell of something which must not be.
fn alarms(log: &str) -> Vec<&str> {
    let mut alarms: Vec<&str> = log.lines().collect();
    alarms.retain(|line| ALARMS.iter().any(|alarm| line.contains(alarm)));
    // sled answers rows that a power loss tore with a panic, and the node makes them anew.
    let is_sled_panic = |line: &&str| line.contains("panicked at") && line.contains("/sled-");
    let is_rebuild =
        |line: &&str| line.contains("found damage, and recovered") && line.contains("(a panic: ");
    if alarms
        .iter()
        .copied()
        .filter(|it| is_sled_panic(it))
        .count()
        <= log.lines().filter(is_rebuild).count()
    {
        alarms.retain(|line| !is_sled_panic(line));
    }
    alarms
}

fn check_histories(finished: Vec<WorkloadResult>, ledger: &Ledger) -> Vec<Verdict> {
    let revisions = Verdict {
        name: "revisions",
        anomaly: revisions::check(&ledger.revisions).err(),
        ..Verdict::default()
    };
    let workloads = finished.into_iter().map(|item| item.check(ledger));
    iter::once(revisions).chain(workloads).collect()
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::checker::linearizable::{RegisterOp, RegisterResult};
    use crate::history::Call;

    #[test]
    fn a_fault_that_was_named_and_never_was_leaves_the_run_undecided() {
        let record = |kind, was| FaultRecord {
            kind,
            description: String::new(),
            injected: was,
            from: Duration::ZERO,
            until: Duration::ZERO,
        };
        let records = [
            record(FaultKind::Kill, true),
            record(FaultKind::Members, false),
        ];
        let verdict = |faults| {
            let arguments = Arguments::parse_from(["jepsen", "--faults", faults]);
            let kinds = arguments.faults.items.clone();
            missing_faults_verdict(&arguments, &kinds, &records).and_then(|verdict| verdict.anomaly)
        };
        let anomaly = verdict("kill,members").expect("a verdict");
        assert!(anomaly.is_undecided());
        assert!(anomaly.summary.ends_with(": members"), "{anomaly}");
        assert_eq!([verdict("kill"), verdict("all")], [None, None]);
    }

    #[tokio::test]
    async fn a_workload_that_fails_costs_no_other_its_history() {
        let dir = tempfile::tempdir().expect("a folder");
        let finished = || {
            let nothing: Vec<Call<RegisterOp, RegisterResult>> = Vec::new();
            Ok(WorkloadResult::new("register", nothing, (), |_, (), _| {
                Ok(())
            }))
        };
        let workloads = vec![
            (Workload::Set, tokio::spawn(async { panic!("of ours") })),
            (Workload::Register, tokio::spawn(async move { finished() })),
        ];
        let (finished, undone) = join_workloads(workloads).await;
        finished[0].write(dir.path()).expect("a history");
        assert!(dir.path().join("register.edn").exists());
        assert!(undone[0].starts_with("Set: ") && undone[0].contains("of ours"));
        let unsound = harness_verdict(undone).and_then(|verdict| verdict.anomaly);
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
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("n1.log");
        let missing = log_problems(&path, &[]);
        assert!(missing[0].starts_with("cannot read its log"), "{missing:?}");
        std::fs::write(&path, b"\xff\nthread 'x' panicked at y").expect("a log");
        assert_eq!(log_problems(&path, &[]), ["thread 'x' panicked at y"]);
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
