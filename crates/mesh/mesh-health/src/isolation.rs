//! Decides whether a node fails the traffic that its peers serve, and so must not be ready.
//!
//! A node that finds fault with itself publishes that, and its peers respond with what they find.
//! Findings travel as health reports under keys that no cluster can have, which older versions
//! ignore. While no node has a fault, none are sent.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use crate::{PeerReports, Report, Reports, Verdict};

/// With fewer silent machines, it may be they that have failed.
pub const SILENT_MACHINES_MIN: usize = 2;

/// The most machines that a node asks its peers about.
const SILENT_MACHINES_MAX: usize = 16;

/// How long the peers must do better. It covers the time between the first and the last node
/// noticing a failure that they share, or its end.
const CONFIRM_TIME: Duration = Duration::from_secs(6);

const SILENT_KEY: &str = "findings:silent";
const DIALED_KEY: &str = "findings:dialed";
const CLOCK_KEY: &str = "findings:clock";

/// A report holds verdicts by address, so the one on the clock needs a placeholder.
const CLOCK: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

/// What one node has found out about its own ability to serve.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Findings {
    /// The result of [`silent_machines`].
    pub silent: BTreeSet<SocketAddr>,
    /// Whether the addresses that are silent to a peer accept connections from this node.
    pub dialed: BTreeMap<SocketAddr, Verdict>,
    /// Whether the certificates of service calls are valid by its clock; `None` if it makes none.
    pub clock: Option<Verdict>,
}

/// Why a node must not be ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Isolation {
    /// It reaches no other machine with endpoints.
    Network,
    /// It cannot make service calls.
    Clock,
}

/// Compares a node's findings with those of its peers over time.
#[derive(Debug, Default)]
pub struct IsolationDetector {
    network_since: Option<Instant>,
    clock_since: Option<Instant>,
}

/// One address on each of a few machines, if all the `remote` endpoints are `unreachable` and on
/// enough machines. Otherwise it is empty.
pub fn silent_machines(
    remote: &[SocketAddr],
    unreachable: &BTreeSet<SocketAddr>,
) -> BTreeSet<SocketAddr> {
    if !remote.iter().all(|address| unreachable.contains(address)) {
        return BTreeSet::new();
    }
    let machines = BTreeMap::from_iter(remote.iter().map(|address| (address.ip(), *address)));
    if machines.len() < SILENT_MACHINES_MIN {
        return BTreeSet::new();
    }
    machines.into_values().take(SILENT_MACHINES_MAX).collect()
}

impl Findings {
    /// The findings among a peer's reports that are fresh at `now`.
    pub fn of_peer(reports: &PeerReports, now: Instant) -> Self {
        let verdicts = |key| {
            let report = reports.fresh(key, now);
            report.map_or_else(BTreeMap::new, |report| report.verdicts.clone())
        };
        Self {
            silent: verdicts(SILENT_KEY).into_keys().collect(),
            dialed: verdicts(DIALED_KEY),
            clock: verdicts(CLOCK_KEY).remove(&CLOCK),
        }
    }

    /// The reports to gossip. A correct clock is mentioned only if one of `peers` has a wrong one.
    pub fn reports(&self, peers: &[Self]) -> Reports {
        let is_wrong = |node: &Self| node.clock == Some(Verdict::Unhealthy);
        let clock = self
            .clock
            .filter(|_| is_wrong(self) || peers.iter().any(is_wrong));
        let clock = clock.map(|verdict| (CLOCK, verdict));
        let silent = self.silent.iter();
        let silent = silent.map(|address| (*address, Verdict::Unhealthy));
        let parts = [
            (SILENT_KEY, silent.collect()),
            (DIALED_KEY, self.dialed.clone()),
            (CLOCK_KEY, BTreeMap::from_iter(clock)),
        ];
        let mut reports = Reports::default();
        for (key, verdicts) in parts {
            if !verdicts.is_empty() {
                let report = Report {
                    verdicts,
                    ..Report::default()
                };
                reports.insert(key.into(), report);
            }
        }
        reports
    }

    /// Whether this node reaches the machines that are `silent` to another; `None` if it cannot tell.
    fn reaches(&self, silent: &BTreeSet<SocketAddr>) -> Option<Verdict> {
        let count = |verdict| {
            let results = silent.iter().filter_map(|address| self.dialed.get(address));
            results.filter(|result| **result == verdict).count()
        };
        if count(Verdict::Healthy) >= SILENT_MACHINES_MIN {
            // A node that is cut off too may have reached only its own addresses.
            return Some(if self.silent.is_empty() {
                Verdict::Healthy
            } else {
                Verdict::Unhealthy
            });
        }
        (count(Verdict::Unhealthy) > 0).then_some(Verdict::Unhealthy)
    }
}

impl IsolationDetector {
    /// Judges the node whose findings are `own`. `now` must be monotonic.
    pub fn judge(&mut self, own: &Findings, peers: &[Findings], now: Instant) -> Option<Isolation> {
        let is_confirmed = |since: &mut Option<Instant>, holds: bool| {
            *since = holds.then(|| since.unwrap_or(now));
            since.is_some_and(|since| now - since >= CONFIRM_TIME)
        };
        let is_cut_off = half_pass(peers.iter().filter_map(|peer| peer.reaches(&own.silent)));
        let has_wrong_clock = own.clock == Some(Verdict::Unhealthy)
            && half_pass(peers.iter().filter_map(|peer| peer.clock));
        let network = is_confirmed(&mut self.network_since, is_cut_off);
        let clock = is_confirmed(&mut self.clock_since, has_wrong_clock);
        (network.then_some(Isolation::Network)).or_else(|| clock.then_some(Isolation::Clock))
    }
}

/// Whether at least half of the nodes pass, counting this one, which fails, and these peers.
fn half_pass(peers: impl Iterator<Item = Verdict>) -> bool {
    let (passing, failing): (Vec<_>, Vec<_>) = peers.partition(|peer| *peer == Verdict::Healthy);
    passing.len() > failing.len()
}

#[cfg(test)]
mod tests;
