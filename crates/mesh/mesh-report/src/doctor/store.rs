//! The checks of the store: its quorum, its quota and its servers.

use super::check::{Check, failure_if};
use super::facts::{Facts, NodeFacts, NodeRole};
use crate::problem::Code;
use crate::quorum::{QuorumLoss, Voter};
use crate::view::Outcome;
use crate::voter::VoterState;

/// The highest acceptable bucket for the 99th percentile of syncs. etcd recommends 10 ms.
const FSYNC_WARNING_MS: u64 = 16;
/// Up to this bucket a slow disk, such as many in clouds, only gets advice.
const FSYNC_PROBLEM_MS: u64 = 512;
/// With fewer syncs, the percentile is the slowest one, which gets a higher limit.
const FSYNC_SAMPLES_MIN: u64 = 100;
const SINGLE_FSYNC_WARNING_MS: u64 = 128;
/// A server holds a second copy of the store while it recovers.
const MEMORY_PER_STORE: u64 = 2;
/// The share of the largest store that fits a server's memory, from which that is a problem.
const MEMORY_WARNING_PERCENT: u64 = 80;
/// More leader changes in 15 minutes than a restart of every server causes.
const LEADER_CHANGES_MIN: u64 = 5;
const MISSED_CHECKS_MIN: u64 = 3;
/// The calls that must fail in a minute, as a count and as a share.
const FAILED_CALLS_MIN: u64 = 6;
const FAILED_CALLS_PERCENT: u64 = 5;

pub(super) fn quorum(facts: &Facts) -> Check {
    let mut check = Check::new("quorum");
    let (voters, tolerance) = (facts.voters, facts.failure_tolerance());
    let from = &facts.measured_from;
    if facts.is_removed {
        // The mesh itself may well have a quorum, so this is no `no-quorum`.
        let loss = QuorumLoss::of_removed(from);
        check.advise(Outcome::Failure, None, loss.effect_on(from), loss.remedy());
        return check;
    }
    if !facts.mesh_has_quorum() {
        let loss = quorum_loss(facts);
        let message = loss.effect_on(from);
        let remedy = loss.remedy();
        check.add(Code::NoQuorum, Outcome::Failure, None, message, remedy);
    } else if !facts.has_quorum {
        // The servers that have the quorum raise the problem.
        let message = format!(
            "other servers have a quorum, but {from} follows no leader, so reads and writes \
             through it fail"
        );
        let remedy = "use another server, and run `skein doctor` there";
        check.advise(Outcome::Failure, None, message, remedy);
    } else if tolerance == 0 {
        add_no_tolerance(&mut check, facts);
    }
    for (node, state) in facts.voter_states() {
        if has_own_problem(&state) {
            let message = format!("does not count as a voter: {state}");
            let remedy = "stop no other server until it counts again";
            check.advise(Outcome::Warning, Some(node), message, remedy);
        } else if is_unhealthy(&state) {
            add_unhealthy_voter(&mut check, facts, node, &state);
        }
    }
    if facts.quota_percent >= 80 {
        let mut message = format!("the store uses {} % of its quota", facts.quota_percent);
        let (code, outcome) = match facts.quota_percent {
            100.. => (Code::StoreFull, Outcome::Failure),
            _ => (Code::QuotaLow, Outcome::Warning),
        };
        if code == Code::StoreFull {
            message += ", so it refuses new keys; config and registrations can still change";
        }
        check.add(
            code,
            outcome,
            None,
            message,
            "delete keys, or raise the quota",
        );
    }
    check.finish(format!("{tolerance} of {voters} voters may fail"))
}

fn quorum_loss(facts: &Facts) -> QuorumLoss {
    let voters = facts.nodes.iter().filter(|it| it.role == NodeRole::Voter);
    QuorumLoss::new(voters.map(|voter| Voter {
        name: &voter.name,
        is_down: voter.is_down,
        has_lost_log: voter.has_lost_log,
    }))
}

/// A restart discards the server's state, which is safe only beside a quorum.
pub(super) fn lost_log_remedy(facts: &Facts) -> &'static str {
    if facts.mesh_has_quorum() {
        "restart it, and it rejoins; if its whole data directory is gone, remove it and join again"
    } else {
        quorum_loss(facts).remedy()
    }
}

/// Whether another check reports the cause, as `disk-full`, `node-crashing` or `node-unexamined`.
fn has_own_problem(state: &VoterState) -> bool {
    matches!(
        state,
        VoterState::DiskFull | VoterState::Crashing { .. } | VoterState::Unresponsive(_)
    )
}

fn is_unhealthy(state: &VoterState) -> bool {
    state.is_faulty() && *state != VoterState::Down && !has_own_problem(state)
}

/// Whether the quorum's check reports `node` as a running voter that takes no proper part in Raft.
pub(super) fn is_unhealthy_voter(facts: &Facts, node: &NodeFacts) -> bool {
    facts.voter_state(node).as_ref().is_some_and(is_unhealthy)
}

fn add_unhealthy_voter(check: &mut Check, facts: &Facts, node: &NodeFacts, state: &VoterState) {
    let mut message = format!("does not count as a voter: {state}");
    let remedy = if node.has_lost_log {
        lost_log_remedy(facts)
    } else {
        message.extend(node.error.iter().flat_map(|it| ["; ", it]));
        "check its peer and client ports, its disk and its log; stop no other server"
    };
    let outcome = Outcome::Failure;
    if node.has_store_stopped {
        // That is the problem.
        check.advise(outcome, Some(node), message, remedy);
    } else {
        check.add(Code::VoterUnhealthy, outcome, Some(node), message, remedy);
    }
}

fn add_no_tolerance(check: &mut Check, facts: &Facts) {
    let message = "no failures left: the loss of one more voter stops writes".to_owned();
    if facts.voters >= 3 && lacks_only_reports(facts) {
        let message = "it is not confirmed that one more voter may fail".to_owned();
        let remedy = "stop no server until every voter responds to `skein doctor`";
        check.advise(Outcome::Warning, None, message, remedy);
    } else if facts.voters >= 3 {
        let remedy = "repair the voters that are unhealthy or down";
        check.add(Code::QuorumAtRisk, Outcome::Failure, None, message, remedy);
    } else if facts.voters == 2 && has_shrunk(facts) {
        let message = "the mesh has shrunk to two voters: the loss of either stops writes";
        let remedy = "add a server; to keep only two, delete the file `three-voters` in both data \
                      directories";
        // Scripts rely on the doctor's exit code, which is 0 for two healthy voters.
        let outcome = Outcome::Warning;
        check.add(
            Code::QuorumAtRisk,
            outcome,
            None,
            message.to_owned(),
            remedy,
        );
    } else {
        let remedy = "run three or five servers in production";
        check.advise(Outcome::Warning, None, message, remedy);
    }
}

/// Whether a voter could fail if those that missed their reports counted. They still take part in
/// Raft and may only be busy. Raft notices within seconds if they have failed.
fn lacks_only_reports(facts: &Facts) -> bool {
    let states = facts.voter_states().into_iter().map(|(_, state)| state);
    let usable =
        states.filter(|it| matches!(it, VoterState::Working | VoterState::Unresponsive(_)));
    usable.count() > facts.voters / 2 + 1
}

fn has_shrunk(facts: &Facts) -> bool {
    (facts.probes())
        .any(|(node, probe)| node.role == NodeRole::Voter && probe.vitals.had_three_voters)
}

/// Yields nothing without a problem.
pub(super) fn servers(facts: &Facts) -> Check {
    let mut check = Check::new("store");
    let stores = || {
        facts
            .symptoms()
            .filter_map(|(node, it)| Some((node, it.store?)))
    };
    for (node, store) in stores() {
        let is_outgrown = |memory: &u64| {
            let fitting = memory / MEMORY_PER_STORE;
            fitting < store.quota_bytes
                && facts.store_bytes >= fitting / 100 * MEMORY_WARNING_PERCENT
        };
        if let Some(memory) = store.memory_bytes.filter(is_outgrown) {
            let (size, quota) = (facts.store_bytes >> 20, store.quota_bytes >> 20);
            let message = format!(
                "the store holds {size} MiB and may grow to {quota} MiB, but its {} MiB of memory \
                 are enough for only {} MiB",
                memory >> 20,
                (memory / MEMORY_PER_STORE) >> 20
            );
            let remedy = "give it more memory, or delete keys and lower --quota on every server";
            check.warn(Code::QuotaExceedsMemory, node, message, remedy);
        }
        if store.repairs > 0 {
            let message = "its state was corrupt, and was replaced within the last hour".to_owned();
            check.warn(
                Code::StoreCorrupt,
                node,
                message,
                "if it recurs, test the machine's memory",
            );
        }
        if store.missed_checks >= MISSED_CHECKS_MIN {
            let message = format!(
                "the last {} corruption checks did not confirm its state",
                store.missed_checks
            );
            let remedy = "check that it keeps up with the leader";
            check.warn(Code::CorruptionCheckStalled, node, message, remedy);
        }
        let (failed, calls) = (store.failed_calls, store.calls);
        let is_explained = !facts.has_quorum || facts.quota_percent >= 100;
        if failed >= FAILED_CALLS_MIN.max(calls.saturating_mul(FAILED_CALLS_PERCENT) / 100)
            && !is_explained
        {
            let message = format!("{failed} of the last minute's {calls} store calls failed");
            let remedy = "check its disk and its links, and the errors that its clients get";
            check
                .warn(Code::StoreCallsFailing, node, message, remedy)
                .about("store");
        }
    }
    if let Some(changes @ LEADER_CHANGES_MIN..) = stores().map(|it| it.1.leader_changes).max() {
        let message = format!("the leader has changed {changes} times in 15 minutes");
        let remedy = "check the servers' disks, CPU and links";
        check.add(Code::LeaderChanges, Outcome::Warning, None, message, remedy);
    }
    check
}

pub(super) fn fsync(facts: &Facts) -> Check {
    let mut check = Check::new("fsync");
    for (node, _, store) in facts.servers() {
        let (p99, is_significant) = (store.fsync_p99_ms, store.fsyncs >= FSYNC_SAMPLES_MIN);
        let limit = match is_significant {
            true => FSYNC_WARNING_MS,
            false => SINGLE_FSYNC_WARNING_MS,
        };
        if p99 > limit {
            let outcome = failure_if(is_significant && p99 / 2 >= store.election_timeout_ms);
            let message = format!("the 99th percentile of log syncs is over {} ms", p99 / 2);
            let remedy = "put its data directory on an SSD that nothing else keeps busy";
            match p99 > FSYNC_PROBLEM_MS || outcome == Outcome::Failure {
                true => check.add(Code::SlowFsync, outcome, Some(node), message, remedy),
                false => check.advise(outcome, Some(node), message, remedy),
            };
        }
    }
    check.finish(match facts.servers().map(|it| it.2.fsync_p99_ms).max() {
        None | Some(0) => "no server has synced its log recently".to_owned(),
        Some(p99) => format!("the 99th percentile of log syncs is at most {p99} ms"),
    })
}
