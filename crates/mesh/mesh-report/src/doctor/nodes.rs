//! The checks of each node: that it runs and works, its version and its clock.

use std::collections::BTreeSet;

use super::check::{Check, failure_if};
use super::facts::{Facts, NodeFacts, NodeRole};
use super::store::{is_unhealthy_voter, lost_log_remedy};
use crate::problem::Code;
use crate::report::{CRASH_WINDOW, Crashes, ErrorKind, Symptoms};
use crate::view::Outcome;
use crate::voter::CRASHES_MIN;

/// A clock offset that makes logs and events misleading.
const CLOCK_WARNING_MS: u64 = 1_000;
/// A clock offset at which new certificates and tokens may not be valid yet.
const CLOCK_FAILURE_MS: u64 = 30_000;
/// The share of its workers' time, and of its open files, that a node may use.
const USAGE_PERCENT_MAX: u64 = 80;

pub(super) fn check(facts: &Facts) -> Check {
    let mut check = Check::new("nodes");
    for node in &facts.nodes {
        add_crashes(&mut check, node);
        if node.is_down {
            // A removal is a write.
            let remedy = if facts.has_quorum {
                "start it, or remove it from the mesh if it is gone for good"
            } else {
                "start it"
            };
            check.warn(Code::NodeDown, node, "is down".to_owned(), remedy);
            continue;
        }
        if node.is_unseen {
            let message = format!(
                "runs, but its gossip does not reach {}",
                facts.measured_from
            );
            let remedy = "allow UDP between the gossip ports of all nodes";
            check.warn(Code::NodeUnseen, node, message, remedy);
        }
        let founding = facts.mistaken_founding.as_ref();
        if let Some(error) = founding.filter(|_| node.name == facts.measured_from) {
            check.add(
                Code::NodeError,
                Outcome::Failure,
                Some(node),
                error.cause.clone(),
                &error.remedy,
            );
        } else if node.has_lost_log {
            let message = "the store stopped: its log was deleted or moved".to_owned();
            check.warn(Code::StoreStopped, node, message, lost_log_remedy(facts));
        } else if let Some(error) = &node.error {
            add_error(&mut check, facts, node, error.clone());
        }
        if let Some(reason) = &node.missing {
            let remedy = match node.role {
                NodeRole::Agent => "check that it can reach the client port of every server",
                _ => "check its version, and that servers can reach its peer port",
            };
            let message = format!("could not be examined: it {reason}");
            check.warn(Code::NodeUnexamined, node, message, remedy);
        }
        let vitals = node.probe.map(|it| it.vitals).unwrap_or_default();
        if vitals.stalled_workers > 0 {
            let message = format!("workers that do not serve: {}", vitals.stalled_workers);
            let remedy = "restart it, and report its log";
            check.add(
                Code::WorkersFailing,
                Outcome::Failure,
                Some(node),
                message,
                remedy,
            );
        } else if vitals.worker_panics > 0 {
            let message = format!("worker panics since its start: {}", vitals.worker_panics);
            check.warn(
                Code::WorkersFailing,
                node,
                message,
                "report the panic in its log",
            );
        }
        if let Some(symptoms) = &node.symptoms {
            add_usage(&mut check, node, symptoms);
        }
    }
    check.finish(format!("{0} of {0} are up", facts.nodes.len()))
}

fn add_crashes(check: &mut Check, node: &NodeFacts) {
    let Some(Crashes {
        count: count @ CRASHES_MIN..,
        resident_bytes,
        memory_bytes,
        ..
    }) = node.crashes
    else {
        return;
    };
    let minutes = CRASH_WINDOW.as_secs() / 60;
    let memory = resident_bytes.zip(memory_bytes).map(|(used, limit)| {
        let (used, limit) = (used >> 20, limit >> 20);
        format!(", and uses {used} MiB of its {limit} MiB of memory")
    });
    let message = format!(
        "has restarted {count} times in {minutes} minutes without a clean stop{}",
        memory.unwrap_or_default()
    );
    let remedy = "look for the cause in its log; if it ran out of memory, give it more";
    check.warn(Code::NodeCrashing, node, message, remedy);
}

fn add_error(check: &mut Check, facts: &Facts, node: &NodeFacts, error: String) {
    let remedy = "see its log for details";
    match node
        .symptoms
        .as_ref()
        .map(|it| it.error_kind)
        .unwrap_or_default()
    {
        _ if node.has_store_stopped => check.warn(Code::StoreStopped, node, error, remedy),
        ErrorKind::Corrupt => check.warn(Code::StoreCorrupt, node, error, remedy),
        ErrorKind::Diverged => check
            .warn(Code::StoreDiverged, node, error, remedy)
            .about("store"),
        ErrorKind::Task => check.warn(Code::TaskFailed, node, error, remedy),
        ErrorKind::PortFiles => check.warn(Code::CertificateUnusable, node, error, remedy),
        ErrorKind::PortExpiry => check.advise(Outcome::Warning, Some(node), error, remedy),
        // The problem `voter-unhealthy` quotes it.
        ErrorKind::Other if is_unhealthy_voter(facts, node) => {
            check.advise(Outcome::Warning, Some(node), error, remedy)
        }
        ErrorKind::Other => check.warn(Code::NodeError, node, error, remedy),
    };
}

fn add_usage(check: &mut Check, node: &NodeFacts, symptoms: &Symptoms) {
    let (busy, open) = (symptoms.busy_percent, symptoms.descriptors_percent);
    if busy > USAGE_PERCENT_MAX {
        let message = format!("its workers have been busy {busy} % of the time");
        check.warn(Code::WorkersSaturated, node, message, "add cores or nodes");
    }
    if open > USAGE_PERCENT_MAX {
        let message = format!("uses {open} % of its limit of open files");
        check.warn(
            Code::DescriptorsLow,
            node,
            message,
            "raise LimitNOFILE, or `ulimit -Hn`",
        );
    }
}

pub(super) fn versions(facts: &Facts) -> Check {
    let mut check = Check::new("versions");
    let versions = facts.live_nodes().map(|it| &*it.version);
    let versions: BTreeSet<&str> = versions.filter(|it| !it.is_empty()).collect();
    let list = Vec::from_iter(versions.iter().copied()).join(", ");
    if versions.len() > 1 {
        let remedy = "finish the upgrade; `skein peers` shows each node's version";
        let message = format!("the nodes run different versions: {list}");
        check
            .add(
                Code::VersionsDiffer,
                Outcome::Warning,
                None,
                message,
                remedy,
            )
            .about("mesh");
    }
    check.finish(format!("every live node runs {list}"))
}

pub(super) fn clocks(facts: &Facts) -> Check {
    let mut check = Check::new("clocks");
    // The median is the reference, because the measuring node's own clock may be the wrong one.
    let mut offsets: Vec<i128> = facts.probes().map(|it| it.1.clock_offset_ms()).collect();
    offsets.sort_unstable();
    let median = offsets.get(offsets.len() / 2).copied().unwrap_or(0);
    let mut largest = 0;
    for (node, probe) in facts.probes() {
        let offset = probe.clock_offset_ms() - median;
        let amount = u64::try_from(offset.unsigned_abs()).unwrap_or(u64::MAX);
        largest = amount.max(largest);
        if amount >= CLOCK_WARNING_MS {
            let direction = if offset > 0 { "ahead of" } else { "behind" };
            let seconds = amount as f64 / 1000.0;
            let message = format!("its clock is {seconds:.1} s {direction} the others");
            let outcome = failure_if(amount >= CLOCK_FAILURE_MS);
            check.add(
                Code::ClockOffset,
                outcome,
                Some(node),
                message,
                "synchronize it with NTP",
            );
        }
    }
    check.finish(format!("the largest measured offset is {largest} ms"))
}
