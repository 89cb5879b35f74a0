//! Finds out whether this node fails the traffic that its peers serve, for `/ready` and the status.
//!
//! An idle or unready node has no traffic that would show it, so it rests on background dials. The
//! rule is in `mesh-health`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use mesh_gossip::{Peers, Warning};
use mesh_health::{
    Findings, Health, HealthView, Isolation, IsolationDetector, Reports, SILENT_MACHINES_MIN,
    Verdict, silent_machines,
};
use model::NodeName;
use proxy_config::compiled::CompiledConfig;
use proxy_server::ProxyServer;
use tokio::sync::watch;

use crate::discovery::health::routed::Routed;
use crate::discovery::health::witness::Witness;

/// The shortest time between two rounds.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);
/// The shortest time between two snapshots of the routed endpoints.
const REFRESH_INTERVAL: Duration = Duration::from_secs(3);
/// A node with peers dials one endpoint this often, so that it notices a fault without traffic.
const CANARY_INTERVAL: Duration = Duration::from_secs(7);
/// How long an endpoint is unreachable before it is reported. A probe may report it first.
const WARNING_DELAY: Duration = Duration::from_secs(10);
/// The most endpoints that the warning names.
const NAMED_MAX: usize = 3;

/// How well this node can serve.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Standing {
    /// Why a load balancer should prefer its peers.
    pub unready_reason: Option<&'static str>,
    /// That reason, and the endpoints that it cannot reach.
    pub warnings: Vec<Warning>,
}

/// The inputs of a round.
pub(super) struct Inputs<'a> {
    pub(super) proxy: &'a ProxyServer,
    pub(super) config: &'a CompiledConfig,
    pub(super) peers: &'a Peers,
    pub(super) view: &'a HealthView,
}

pub(super) struct StandingMonitor {
    node: NodeName,
    output: watch::Sender<Standing>,
    routed: Routed,
    is_stale: bool,
    next_refresh: Instant,
    next_round: Instant,
    next_canary: Instant,
    /// The routed addresses that are unreachable, and since when.
    unreachable: BTreeMap<SocketAddr, Instant>,
    witness: Witness,
    detector: IsolationDetector,
    reports: Reports,
}

impl StandingMonitor {
    pub(super) fn new(node: NodeName, output: watch::Sender<Standing>) -> Self {
        let now = Instant::now();
        Self {
            node,
            output,
            routed: Routed::default(),
            is_stale: true,
            next_refresh: now,
            next_round: now,
            next_canary: now + CANARY_INTERVAL,
            unreachable: BTreeMap::new(),
            witness: Witness::default(),
            detector: IsolationDetector::default(),
            reports: Reports::default(),
        }
    }

    /// Notes that the config or a cluster's endpoints have changed.
    pub(super) fn invalidate(&mut self) {
        self.is_stale = true;
    }

    /// This node's findings, for its peers.
    pub(super) fn reports(&self) -> &Reports {
        &self.reports
    }

    /// Runs a round if one is due. `clock` yields [`Findings::clock`].
    pub(super) fn update(&mut self, inputs: &Inputs<'_>, clock: impl FnOnce() -> Option<Verdict>) {
        let now = Instant::now();
        if now < self.next_round {
            return;
        }
        self.next_round = now + ROUND_INTERVAL;
        let members = inputs.peers.members();
        let peers = Vec::from_iter(members.map(|peer| Findings::of_peer(&peer.reports, now)));
        let silent = peers.iter().flat_map(|peer| &peer.silent);
        let mut asked = BTreeSet::from_iter(silent.copied());
        let reachability = inputs.proxy.reachability();
        let unreachable = reachability.unreachable();
        let is_canary_due = !peers.is_empty() && now >= self.next_canary;
        let is_needed = is_canary_due || !asked.is_empty() || !unreachable.is_empty();
        if is_needed && self.is_stale && now >= self.next_refresh {
            self.routed = Routed::new(inputs.config, inputs.proxy, &self.node);
            (self.is_stale, self.next_refresh) = (false, now + REFRESH_INTERVAL);
        }
        let has_news = self.track(&unreachable, now);
        if has_news && !peers.is_empty() {
            let suspects = further_suspects(&self.routed.remote, &unreachable);
            suspects.for_each(|address| reachability.suspect(address));
        } else if is_canary_due {
            self.next_canary = now + CANARY_INTERVAL;
            if let Some(address) = self.canary() {
                reachability.suspect(address);
            }
        }
        // Gossip must not make this node dial anything that its own config does not.
        asked.retain(|address| self.routed.targets.contains_key(address));
        let targets = &self.routed.targets;
        let tolerates = |address| {
            targets
                .get(&address)
                .is_some_and(|target| target.tolerates_dials)
        };
        let own = Findings {
            silent: silent_machines(&self.routed.remote, &unreachable),
            dialed: (self.witness).update(&asked, reachability, tolerates, peers.len() + 1, now),
            clock: clock(),
        };
        self.reports = own.reports(&peers);
        let isolation = self.detector.judge(&own, &peers, now);
        self.publish(isolation, inputs.view, now);
    }

    /// Returns whether a further routed address has become unreachable.
    fn track(&mut self, unreachable: &BTreeSet<SocketAddr>, now: Instant) -> bool {
        let before = std::mem::take(&mut self.unreachable);
        let mut has_news = false;
        for address in unreachable {
            if self.routed.targets.contains_key(address) {
                let since = before.get(address).copied();
                has_news |= since.is_none();
                self.unreachable.insert(*address, since.unwrap_or(now));
            }
        }
        has_news
    }

    fn canary(&self) -> Option<SocketAddr> {
        let mut candidates = self.routed.remote.clone();
        candidates.retain(|address| {
            self.routed.targets[address].tolerates_dials && !self.unreachable.contains_key(address)
        });
        (!candidates.is_empty()).then(|| candidates[rand::random_range(..candidates.len())])
    }

    fn publish(&self, isolation: Option<Isolation>, view: &HealthView, now: Instant) {
        let unready_reason = isolation.map(reason);
        let unready = unready_reason.map(|reason| Warning {
            about: "readiness".to_owned(),
            fault: reason.to_owned(),
        });
        let warnings = unready.into_iter().chain(self.warning(view, now)).collect();
        let before = self.output.send_replace(Standing {
            unready_reason,
            warnings,
        });
        match unready_reason {
            _ if unready_reason == before.unready_reason => {}
            Some(reason) => tracing::warn!(reason, "this node is not ready"),
            None => tracing::info!("this node no longer fails what its peers serve"),
        }
    }

    /// Names the unreachable endpoints, except those that are already reported: as unhealthy, or as a
    /// node that is down or has a blocked port.
    fn warning(&self, view: &HealthView, now: Instant) -> Option<Warning> {
        let mut addresses = self.unreachable.iter().filter_map(|(address, since)| {
            let target = &self.routed.targets[address];
            let is_reported = target.is_service_port
                || view.health(&target.cluster, *address) == Health::Unhealthy;
            (now - *since >= WARNING_DELAY && !is_reported).then_some(address)
        });
        let named = addresses.by_ref().take(NAMED_MAX).map(ToString::to_string);
        let mut list = Vec::from_iter(named).join(", ");
        let others = addresses.count();
        if others > 0 {
            list = format!("{list} and {others} more");
        }
        (!list.is_empty()).then(|| Warning {
            about: "endpoints".to_owned(),
            fault: format!(
                "this node cannot reach {list}; check those machines, and the network and \
                 firewalls on the way"
            ),
        })
    }
}

/// What to dial after an endpoint has fallen silent: two other machines, and only if one of them is
/// silent too, everything.
fn further_suspects(
    remote: &[SocketAddr],
    unreachable: &BTreeSet<SocketAddr>,
) -> impl Iterator<Item = SocketAddr> {
    let (silent, mut others): (Vec<SocketAddr>, Vec<SocketAddr>) =
        (remote.iter()).partition(|address| unreachable.contains(address));
    let machines = BTreeSet::from_iter(silent.iter().map(SocketAddr::ip));
    if machines.len() < SILENT_MACHINES_MIN {
        others.retain(|address| !machines.contains(&address.ip()));
        others.truncate(SILENT_MACHINES_MIN);
    }
    others.into_iter()
}

fn reason(isolation: Isolation) -> &'static str {
    match isolation {
        Isolation::Network => {
            "this node reaches no other machine with endpoints, although its peers do; check its \
             network and firewall"
        }
        Isolation::Clock => {
            "the certificates of service calls are not valid by this node's clock, although they \
             are for its peers; correct its clock, and check that it reaches a server"
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_silent_machine_causes_two_dials_and_a_second_causes_all() {
        let remote = Vec::from_iter((1..10).map(|last| SocketAddr::from(([10, 0, 0, last], 80))));
        let suspects = |silent: usize| {
            let unreachable = remote[..silent].iter().copied().collect();
            Vec::from_iter(further_suspects(&remote, &unreachable))
        };
        assert_eq!(suspects(1), remote[1..3]);
        assert_eq!(suspects(2), remote[2..]);
    }
}
