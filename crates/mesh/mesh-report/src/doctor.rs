//! The checks of `skein doctor`. Each yields one finding per problem, or one that it passed.

mod can_stop;
mod instances;
mod links;
mod logins;
mod namespaces;
mod ports;
mod settings;
mod sites;
mod storage;
mod xds;

use std::collections::BTreeSet;
use std::time::Duration;

use model::Version;

pub use self::can_stop::examine_stop;
pub use self::ports::plan_dials;
pub use self::settings::SettingsFacts;
use crate::report::{Checkup, StoreVitals, Vitals};
use crate::view::{CertificateRow, Finding, Health, Outcome, ServiceInstances, Xds};

/// A clock offset that makes logs and events misleading.
const CLOCK_WARNING_MS: u64 = 1_000;
/// A clock offset at which new certificates and tokens may not be valid yet.
const CLOCK_FAILURE_MS: u64 = 30_000;
/// The highest acceptable bucket for the 99th percentile of syncs. etcd recommends 10 ms.
const FSYNC_WARNING_MS: u64 = 16;
/// With fewer syncs, the percentile is the slowest one, which gets a higher limit.
const FSYNC_SAMPLES_MIN: u64 = 100;
const SINGLE_FSYNC_WARNING_MS: u64 = 128;
/// The most problems that one check lists.
const PROBLEMS_MAX: usize = 20;

/// What the checks examine.
#[derive(Debug, Clone, Default)]
pub struct Facts {
    /// The node that took the measurements.
    pub measured_from: String,
    /// Whether the store accepts writes.
    pub has_quorum: bool,
    /// The number of voters.
    pub voters: usize,
    /// How many more of them may fail.
    pub failure_tolerance: usize,
    /// Set if the measuring node has founded an empty mesh at the address of another mesh's server.
    pub mistaken_founding: Option<String>,
    /// Whether a change of the voters is in flight.
    pub is_changing_voters: bool,
    /// Set while the mesh keeps the defaults of an earlier release, as `problem; remedy`.
    pub outdated_defaults: Option<String>,
    /// The share of the store's quota that is used.
    pub quota_percent: u64,
    /// Every node.
    pub nodes: Vec<NodeFacts>,
    /// Every certificate.
    pub certificates: Vec<CertificateRow>,
    /// Served domains that have no certificate, as `problem; remedy`.
    pub uncovered_domains: Vec<String>,
    /// What teams use outside their namespaces without consent, as `problem; remedy`.
    pub boundary_errors: Vec<String>,
    /// The xDS ports and their clients.
    pub xds: Xds,
    /// Every Service.
    pub services: Vec<ServiceInstances>,
    /// The Services that have Settings.
    pub settings: Vec<SettingsFacts>,
}

/// A node's part in the store.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum NodeRole {
    /// A server that votes.
    Voter,
    /// Any other server.
    Learner,
    /// It has no store.
    #[default]
    Agent,
}

/// What is known about one node.
#[derive(Debug, Clone, Default)]
pub struct NodeFacts {
    /// Its name.
    pub name: String,
    /// The version of its binary.
    pub version: String,
    /// Its part in the store.
    pub role: NodeRole,
    /// Its zone; empty if it has none.
    pub zone: String,
    /// Whether it is a live agent of another zone that the measuring node cannot dial.
    pub only_dials_out: bool,
    /// Whether it runs service instances.
    pub has_instances: bool,
    /// Whether gossip has lost it, and it does not respond otherwise either.
    pub is_down: bool,
    /// Whether gossip has lost it although it runs.
    pub is_unseen: bool,
    /// Why it does not count as a voter although it runs.
    pub voter_problem: Option<String>,
    /// The results of its own tests.
    pub checkup: Option<Checkup>,
    /// Whether it lags behind the config.
    pub is_stale: bool,
    /// What it could not apply, with the errors.
    pub refusals: Vec<String>,
    /// The `files` roots that it cannot serve yet, with the errors.
    pub root_warnings: Vec<String>,
    /// What keeps services from working on it, each with its cause.
    pub service_problems: Vec<String>,
    /// The error of its control plane.
    pub error: Option<String>,
    /// Why it sent no report.
    pub missing: Option<String>,
    /// Its fastest response.
    pub probe: Option<Probe>,
}

/// One timed request for a node's vitals.
#[derive(Debug, Clone, Copy, Default)]
pub struct Probe {
    /// The time until the response.
    pub round_trip: Duration,
    /// The requesting node's wall clock when it sent the request.
    pub sent_ms: u64,
    /// The responding node's wall clock.
    pub clock_ms: u64,
    /// The response.
    pub vitals: Vitals,
}

impl Probe {
    /// How far the node's clock is ahead, at least: it was read at some time during the round trip.
    fn clock_offset_ms(&self) -> i128 {
        let (sent, clock) = (i128::from(self.sent_ms), i128::from(self.clock_ms));
        clock - clock.clamp(sent, sent + self.round_trip.as_millis().cast_signed())
    }
}

/// Runs all checks.
pub fn examine(facts: &Facts) -> Vec<Finding> {
    let checks = [
        quorum,
        sites::check,
        nodes,
        ports::check,
        config,
        versions,
        defaults,
        namespaces::check,
        clocks,
        fsync,
        storage::disks,
        storage::logs,
        storage::backups,
        links::check,
        certificates,
        services,
        instances::check,
        logins::check,
        settings::check,
        xds::check,
    ];
    let findings = checks.iter().flat_map(|check| check(facts));
    findings.collect()
}

/// The problems that one check has found.
struct Check {
    name: &'static str,
    problems: Vec<Finding>,
}

impl Check {
    fn new(name: &'static str) -> Self {
        let problems = Vec::new();
        Self { name, problems }
    }

    fn add(&mut self, outcome: Outcome, node: Option<&NodeFacts>, message: String, remedy: &str) {
        self.problems.push(Finding {
            check: self.name.to_owned(),
            outcome,
            node: node.map(|it| it.name.clone()),
            message,
            remedy: Some(remedy.to_owned()),
        });
    }

    /// The worst problems, or else a finding with the message `passed`.
    fn finish(mut self, passed: impl Into<String>) -> Vec<Finding> {
        let problems = &mut self.problems;
        problems.sort_by_key(|it| std::cmp::Reverse(it.outcome));
        let omitted = problems.split_off(problems.len().min(PROBLEMS_MAX));
        let summary = |outcome, message| Finding {
            check: self.name.to_owned(),
            outcome,
            message,
            ..Finding::default()
        };
        if let Some(worst) = omitted.first() {
            let message = format!("and {} more", omitted.len());
            problems.push(summary(worst.outcome, message));
        } else if problems.is_empty() {
            problems.push(summary(Outcome::Ok, passed.into()));
        }
        self.problems
    }
}

impl Facts {
    fn probes(&self) -> impl Iterator<Item = (&NodeFacts, &Probe)> {
        (self.nodes.iter()).filter_map(|node| Some((node, node.probe.as_ref()?)))
    }

    fn servers(&self) -> impl Iterator<Item = (&NodeFacts, &Probe, StoreVitals)> {
        (self.probes()).filter_map(|(node, probe)| Some((node, probe, probe.vitals.store?)))
    }

    fn checkups(&self) -> impl Iterator<Item = (&NodeFacts, &Checkup)> {
        self.live_nodes()
            .filter_map(|node| Some((node, node.checkup.as_ref()?)))
    }

    /// A suffix for the message of a check that passed without the results of some nodes.
    fn coverage(&self) -> String {
        match (self.checkups().count(), self.nodes.len()) {
            (checked, all) if checked < all => format!(" (checked on {checked} of {all} nodes)"),
            _ => String::new(),
        }
    }

    fn live_nodes(&self) -> impl Iterator<Item = &NodeFacts> {
        self.nodes.iter().filter(|node| !node.is_down)
    }
}

fn quorum(facts: &Facts) -> Vec<Finding> {
    let mut check = Check::new("quorum");
    let (voters, tolerance) = (facts.voters, facts.failure_tolerance);
    if !facts.has_quorum {
        let from = &facts.measured_from;
        let message = format!("the store has no quorum and accepts no writes through {from}");
        let running = facts.live_nodes().filter(|it| it.role == NodeRole::Voter);
        let remedy = match running.count() > voters / 2 {
            true => "most voters are running: check their peer ports and their logs",
            false => {
                "start the servers that are down; if they are lost, see `skein recover --help`"
            }
        };
        check.add(Outcome::Failure, None, message, remedy);
    } else if tolerance == 0 {
        let message = "no failures left: the loss of one more voter stops writes".to_owned();
        let (outcome, remedy) = match voters {
            0..3 => (Outcome::Warning, "run three or five servers in production"),
            _ => (
                Outcome::Failure,
                "repair the voters that are unhealthy or down",
            ),
        };
        check.add(outcome, None, message, remedy);
    }
    for node in facts.live_nodes() {
        if let Some(problem) = &node.voter_problem {
            let message = format!("does not count as a voter: {problem}");
            let remedy = "check the peer ports, its disk and its log; stop no other server";
            check.add(Outcome::Failure, Some(node), message, remedy);
        }
    }
    if facts.quota_percent >= 80 {
        let outcome = failure_if(facts.quota_percent >= 100);
        let message = format!("the store uses {} % of its quota", facts.quota_percent);
        check.add(outcome, None, message, "delete keys, or raise the quota");
    }
    check.finish(format!("{tolerance} of {voters} voters may fail"))
}

fn nodes(facts: &Facts) -> Vec<Finding> {
    let mut check = Check::new("nodes");
    for node in &facts.nodes {
        let mut add = |outcome, message, remedy| check.add(outcome, Some(node), message, remedy);
        if node.is_down {
            let remedy = "start it, or remove it from the mesh if it is gone for good";
            add(Outcome::Warning, "is down".to_owned(), remedy);
            continue;
        }
        if node.is_unseen {
            let message = format!(
                "runs, but its gossip does not reach {}",
                facts.measured_from
            );
            add(
                Outcome::Warning,
                message,
                "allow UDP between the gossip ports of all nodes",
            );
        }
        if let Some(error) = facts
            .mistaken_founding
            .as_ref()
            .filter(|_| node.name == facts.measured_from)
        {
            let (problem, remedy) = error.split_once("; ").unwrap_or((error, "see its log"));
            add(Outcome::Failure, problem.to_owned(), remedy);
        } else if let Some(error) = &node.error {
            add(Outcome::Warning, error.clone(), "see its log for details");
        }
        if let Some(reason) = &node.missing {
            let remedy = match node.role {
                NodeRole::Agent => "check that it can reach the client port of every server",
                _ => "check its version, and that servers can reach its peer port",
            };
            let message = format!("could not be examined: it {reason}");
            add(Outcome::Warning, message, remedy);
        }
        let vitals = node.probe.map(|it| it.vitals).unwrap_or_default();
        if vitals.stalled_workers > 0 {
            let message = format!("workers that do not serve: {}", vitals.stalled_workers);
            add(Outcome::Failure, message, "restart it, and report its log");
        } else if vitals.worker_panics > 0 {
            let message = format!("worker panics since its start: {}", vitals.worker_panics);
            add(Outcome::Warning, message, "report the panic in its log");
        }
    }
    check.finish(format!("{0} of {0} are up", facts.nodes.len()))
}

fn config(facts: &Facts) -> Vec<Finding> {
    let mut check = Check::new("config");
    for node in facts.live_nodes() {
        if node.is_stale && node.voter_problem.is_none() {
            let message = "lags behind the config".to_owned();
            let remedy = "check its log, and its connection to the servers";
            check.add(Outcome::Failure, Some(node), message, remedy);
        }
        // A pin is deliberate.
        let is_pinned = node.probe.is_some_and(|it| it.vitals.pinned.is_some());
        let refusals = node.refusals.iter().map(|it| (it, failure_if(!is_pinned)));
        let roots = node.root_warnings.iter().map(|it| (it, Outcome::Warning));
        for (refusal, outcome) in refusals.chain(roots) {
            // Config errors have the form `problem; remedy`.
            let (problem, remedy) = (refusal.split_once("; "))
                .unwrap_or((refusal.as_str(), "fix the resource, or roll it back"));
            check.add(outcome, Some(node), problem.into(), remedy);
        }
    }
    check.finish("every live node runs the config that it should")
}

fn versions(facts: &Facts) -> Vec<Finding> {
    let mut check = Check::new("versions");
    let versions = facts.live_nodes().map(|it| &*it.version);
    let versions: BTreeSet<&str> = versions.filter(|it| !it.is_empty()).collect();
    let list = Vec::from_iter(versions.iter().copied()).join(", ");
    if versions.len() > 1 {
        let remedy = "finish the upgrade; `skein peers` shows each node's version";
        let message = format!("the nodes run different versions: {list}");
        check.add(Outcome::Warning, None, message, remedy);
    }
    check.finish(format!("every live node runs {list}"))
}

/// Only a recommendation, and only when no node would be left behind by the switch.
fn defaults(facts: &Facts) -> Vec<Finding> {
    let mut check = Check::new("defaults");
    let is_upgraded = |node: &NodeFacts| {
        node.version
            .parse()
            .is_ok_and(|it: Version| it >= Version::CURRENT)
    };
    let advice = facts
        .outdated_defaults
        .as_ref()
        .and_then(|it| it.split_once("; "));
    if let Some((message, remedy)) = advice.filter(|_| facts.nodes.iter().all(is_upgraded)) {
        check.add(Outcome::Ok, None, message.to_owned(), remedy);
    }
    check.problems
}

fn clocks(facts: &Facts) -> Vec<Finding> {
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
            check.add(outcome, Some(node), message, "synchronize it with NTP");
        }
    }
    check.finish(format!("the largest measured offset is {largest} ms"))
}

fn fsync(facts: &Facts) -> Vec<Finding> {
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
            check.add(outcome, Some(node), message, remedy);
        }
    }
    check.finish(match facts.servers().map(|it| it.2.fsync_p99_ms).max() {
        None | Some(0) => "no server has synced its log recently".to_owned(),
        Some(p99) => format!("the 99th percentile of log syncs is at most {p99} ms"),
    })
}

fn certificates(facts: &Facts) -> Vec<Finding> {
    let mut check = Check::new("certificates");
    let rows = &facts.certificates;
    for row in rows.iter().filter(|row| row.health >= Health::Degraded) {
        let mut message = format!("{} {} is {}", row.kind, row.name, row.state);
        message.extend(row.last_error.iter().flat_map(|error| [": ", error]));
        let remedy = match row.kind.as_str() {
            "managed" => "see `skein cert list`, fix the cause, and run `skein cert renew`",
            "node" => "check that the node can reach a server, which renews it",
            "service" => "see `skein cert list --services`; its node must reach a server",
            "ca" => "run `skein ca rotate`",
            _ => "replace it; nodes load the new one without a restart",
        };
        let outcome = failure_if(row.health == Health::Failing);
        check.add(outcome, None, message, remedy);
    }
    for text in &facts.uncovered_domains {
        let (problem, remedy) = text.split_once("; ").unwrap_or((text, "add a certificate"));
        check.add(Outcome::Warning, None, problem.to_owned(), remedy);
    }
    check.finish(match rows.len() {
        0 => "the mesh uses no certificates".to_owned(),
        count => format!("{count} checked; none needs attention"),
    })
}

/// Yields nothing without a problem, since most meshes have no Service.
fn services(facts: &Facts) -> Vec<Finding> {
    let mut check = Check::new("services");
    for node in &facts.nodes {
        for problem in &node.service_problems {
            let remedy = "see the node's log and docs/services/services.md; the node keeps trying";
            let (problem, remedy) = problem.split_once("; ").unwrap_or((problem, remedy));
            check.add(Outcome::Warning, Some(node), problem.to_owned(), remedy);
        }
    }
    match check.problems.is_empty() {
        true => Vec::new(),
        false => check.finish(""),
    }
}

fn failure_if(is_failure: bool) -> Outcome {
    match is_failure {
        true => Outcome::Failure,
        false => Outcome::Warning,
    }
}

#[cfg(test)]
mod tests;
