//! One test run: bootstrap the cluster, run the workloads and the nemesis together, heal, and
//! check.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Context;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::builds::Builds;
use crate::checker::{Anomaly, tolerance};
use crate::cli::Arguments;
use crate::client::{Ledger, lock};
use crate::clock::Clock;
use crate::cluster::setup::Setup;
use crate::cluster::{self, ALARMS, Cluster, Corruption, Node, undetected};
use crate::disk::Library;
use crate::nemesis::schedule::{FaultKind, generate};
use crate::nemesis::{self, FaultRecord};
use crate::network::Network;
use crate::results::{check_histories, join_workloads};
use crate::verdict::{Counts, Verdict};
use crate::workload::{NodeInfo, TestContext};
use crate::{console, elections, report};

/// How long the nodes may take to bootstrap.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(60);
/// How long they may take to become healthy after the last fault.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);

/// Runs the test and returns whether all guarantees held.
pub(crate) async fn run(arguments: &Arguments, dir: &Path) -> anyhow::Result<bool> {
    let nodes = usize::from(arguments.nodes);
    let kinds = kinds(arguments)?;
    let mut cluster = bootstrap(arguments, &kinds, dir).await?;
    let first_term = match arguments.latency {
        Some(_) if kinds.is_empty() => Some(elections::term(&cluster).await?),
        _ => None,
    };

    let clock = Clock::start();
    let ledger = Arc::<Mutex<Ledger>>::default();
    let (heal, healed) = watch::channel(None);
    let context = TestContext {
        clock,
        seed: arguments.seed,
        access: cluster.access.clone(),
        cli: cluster.cli(),
        nodes: cluster.nodes.iter().map(node_info).collect(),
        spare: cluster.spare.as_ref().map(node_info),
        has_grown: Arc::clone(&cluster.has_grown),
        until: arguments.time,
        slowdown: 1,
        ledger: Arc::clone(&ledger),
        compacted: Arc::clone(&cluster.compacted),
        healed,
    };
    let workloads = arguments.workloads.items.iter();
    let workloads: Vec<_> = workloads
        .map(|&workload| (workload, tokio::spawn(workload.run(context.clone()))))
        .collect();
    let steps = generate(arguments.seed, &kinds, nodes, arguments.time);
    let (mut records, mut samples, end) = (Vec::new(), Vec::new(), arguments.time);
    // From here on, a harness error does not abort the run: the histories are still checked.
    let injected = nemesis::run(&steps, &mut cluster, clock, end, &mut records, &mut samples).await;
    clock.sleep_until(end).await;
    let healed_all = cluster.heal_all();
    let recovered = cluster.wait_until_healthy(RECOVERY_TIMEOUT).await;
    heal.send_replace(Some(recovered.is_ok()));

    let (finished, mut harness_errors) = join_workloads(workloads).await;
    let elections = match first_term {
        Some(first) => Some(elections::verdict(first, elections::term(&cluster).await)),
        None => None,
    };
    harness_errors.extend(
        finished
            .iter()
            .filter_map(|result| error_text(result.write(dir))),
    );
    harness_errors.extend(error_text(lock(&ledger).write(dir)));
    harness_errors.extend(
        [injected, healed_all, cluster.shut_down()]
            .into_iter()
            .filter_map(error_text),
    );
    let mut recovery_error = error_text(recovered);
    if !harness_errors.is_empty() {
        // A harness error may be why the cluster did not recover.
        harness_errors.extend(recovery_error.take());
    }
    let mut verdicts = vec![nodes_verdict(&cluster, recovery_error)];
    verdicts.extend(elections);
    verdicts.extend(tolerance_verdict(&kinds, &samples));
    verdicts.extend(harness_verdict(harness_errors));
    verdicts.extend(missing_faults_verdict(arguments, &kinds, &records));
    verdicts.extend(check_histories(finished, &lock(&ledger)));
    let passed = verdicts.iter().all(|verdict| verdict.anomaly.is_none());
    report::write(arguments, &cluster.builds, dir, verdicts, &records)?;
    Ok(passed)
}

fn node_info(node: &Node) -> NodeInfo {
    NodeInfo {
        ip: node.ip,
        starts: Arc::clone(&node.starts),
        log: node.log.as_path().into(),
    }
}

/// Starts the nodes, set up for these faults, and waits until the cluster is healthy.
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
    let mut cluster = Cluster::new(builds, network, nodes, dir, faketime, disks.as_ref())?;
    if kinds.contains(&FaultKind::DiskFull) {
        cluster.mount_tmpfs()?;
    }
    let bootstrapped = cluster.form(arguments.setup, BOOTSTRAP_TIMEOUT).await;
    bootstrapped.with_context(|| format!("see the logs in {}", dir.display()))?;
    Ok(cluster)
}

/// The error message, if any.
fn error_text(done: anyhow::Result<()>) -> Option<String> {
    done.err().map(|error| format!("{error:#}"))
}

/// The selected fault kinds that are available on this machine.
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
            "the fault `upgrade` needs --next, a build from tests/compat/next-version",
        ),
        (
            FaultKind::Upgrade,
            arguments.setup == Setup::Flags,
            "the fault `upgrade` needs --setup flags",
        ),
        (
            FaultKind::Rotate,
            arguments.setup == Setup::Join,
            "the fault `rotate` needs --setup join",
        ),
    ];
    for (kind, is_there, missing) in needs {
        if !is_there && kinds.contains(&kind) {
            anyhow::ensure!(arguments.faults.is_all, missing);
            console::print_line(&format!("skipped: {missing}"));
            kinds.retain(|other| *other != kind);
        }
    }
    Ok(kinds)
}

/// The build of the next version. Without the upgrade fault no node may run it, even after a wipe.
fn next<'a>(arguments: &'a Arguments, kinds: &[FaultKind]) -> Option<&'a Path> {
    let next = arguments.next.as_deref();
    next.filter(|_| kinds.contains(&FaultKind::Upgrade))
}

/// A selected fault that was never injected makes the run undecided, except with `all`, which a
/// short run cannot cover.
fn missing_faults_verdict(
    arguments: &Arguments,
    kinds: &[FaultKind],
    records: &[FaultRecord],
) -> Option<Verdict> {
    let was = |kind: &FaultKind| {
        records
            .iter()
            .any(|record| record.injected && record.kind == *kind)
    };
    let missing = kinds.iter().copied().filter(|kind| !was(kind));
    let missing: Vec<String> = missing.map(FaultKind::name).collect();
    if missing.is_empty() {
        return None;
    }
    let message = format!("these faults were never injected: {}", missing.join(", "));
    if arguments.faults.is_all {
        console::print_line(&message);
        return None;
    }
    Some(Verdict {
        name: "faults",
        anomaly: Some(Anomaly::undecided(&message)),
        ..Verdict::default()
    })
}

/// Only `port` alone is sure to stay steady for long enough, so other runs may have no samples.
fn tolerance_verdict(kinds: &[FaultKind], samples: &[tolerance::Sample]) -> Option<Verdict> {
    (!samples.is_empty() || kinds == [FaultKind::Port]).then(|| Verdict {
        name: "tolerance",
        counts: Some(Counts {
            done: samples.len(),
            ..Counts::default()
        }),
        anomaly: tolerance::check(samples).err(),
        ..Verdict::default()
    })
}

/// A harness error makes the run undecided, since the test did not go as planned.
fn harness_verdict(errors: Vec<String>) -> Option<Verdict> {
    let first = errors.first()?;
    let anomaly = Anomaly::undecided(&format!("the harness failed: {first}"));
    Some(Verdict {
        name: "harness",
        anomaly: Some(Anomaly {
            evidence: errors,
            ..anomaly
        }),
        ..Verdict::default()
    })
}

/// Checks that the nodes did not crash, recovered in the end, and reported no corruption.
fn nodes_verdict(cluster: &Cluster, recovery_error: Option<String>) -> Verdict {
    let mut evidence: Vec<String> = recovery_error.into_iter().collect();
    evidence.extend(cluster.crashes.iter().cloned());
    let started = |node: &&Node| node.starts.load(Ordering::Relaxed) > 0;
    for node in cluster.nodes.iter().filter(started) {
        let problems = log_problems(&node.log, &node.corruptions).into_iter();
        evidence.extend(problems.map(|message| format!("{}: {message}", node.name)));
    }
    Verdict {
        name: "nodes",
        anomaly: (!evidence.is_empty()).then(|| Anomaly {
            summary: "a node crashed, logged an error or did not recover".into(),
            evidence,
        }),
        ..Verdict::default()
    }
}

/// Forbidden messages in a node's log, and the `corruptions` that it did not report.
fn log_problems(log: &Path, corruptions: &[Corruption]) -> Vec<String> {
    let log = match std::fs::read(log) {
        Ok(log) => log,
        Err(error) => return vec![format!("cannot read its log: {error}")],
    };
    let text = String::from_utf8_lossy(&log);
    let alarms = alarms(&text).into_iter().map(str::to_owned);
    alarms.chain(undetected(&log, corruptions)).collect()
}

/// The log lines that contain a forbidden message.
fn alarms(log: &str) -> Vec<&str> {
    let mut alarms: Vec<&str> = log.lines().collect();
    alarms.retain(|line| ALARMS.iter().any(|alarm| line.contains(alarm)));
    // sled panics on a backend torn by a power loss, and the node then rebuilds it.
    let is_sled_panic = |line: &&str| line.contains("panicked at") && line.contains("/sled-");
    let is_rebuild = |line: &&str| {
        line.contains("recovered from corruption on disk") && line.contains("(a panic: ")
    };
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

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::checker::linearizable::{RegisterOp, RegisterResult};
    use crate::history::Call;
    use crate::verdict::WorkloadResult;
    use crate::workload::Workload;

    #[test]
    fn a_selected_fault_that_was_never_injected_leaves_the_run_undecided() {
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
    async fn a_failing_workload_does_not_lose_other_histories() {
        let dir = tempfile::tempdir().expect("a temporary directory");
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
        let harness = harness_verdict(undone).and_then(|verdict| verdict.anomaly);
        assert!(harness.is_some_and(|it| it.is_undecided()));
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
    fn logs_may_contain_any_bytes_and_unreadable_ones_are_reported() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("n1.log");
        let missing = log_problems(&path, &[]);
        assert!(missing[0].starts_with("cannot read its log"), "{missing:?}");
        std::fs::write(&path, b"\xff\nthread 'x' panicked at y").expect("a log");
        assert_eq!(log_problems(&path, &[]), ["thread 'x' panicked at y"]);
    }

    #[test]
    fn a_panic_counts_unless_the_backend_was_rebuilt_after_it() {
        let refused =
            "thread '<unnamed>' (7) panicked at /registry/sled-0.34.7/src/segment.rs:367:13:";
        let rebuilt = "WARN recovered from corruption on disk error=\"the backend is corrupt (a panic: \
             left == right)\"";
        let granted_ids = "thread 'control' (8) panicked at crates/node/node/src/run.rs:1:1:";
        let log = |lines: &[&str]| lines.join("\n");
        assert!(alarms(&log(&[refused, rebuilt])).is_empty());
        assert_eq!(
            alarms(&log(&[refused, refused, rebuilt])),
            [refused, refused]
        );
        assert_eq!(
            alarms(&log(&[refused, granted_ids, rebuilt])),
            [granted_ids]
        );
    }
}
