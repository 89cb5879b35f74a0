//! Dials other nodes in the background, where gossip cannot show that a call would succeed.
//!
//! Each node decides on its own evidence, so a site that is cut off keeps its own instances.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mesh_gossip::Warning;
use mesh_report::sites;
use model::NodeName;
use proxy_config::compiled::ResourceName;
use proxy_server::is_instance_usable;
use tls::service::ServiceCertificates;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// It allows one lost packet.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The least time between two queries of an instance. A gossip port waits this long for each
/// failure.
const INTERVAL: Duration = Duration::from_secs(1);
const INTERVALS_MAX: u32 = 10;
/// A query costs both nodes a TLS handshake. These are the most that a node sends in an interval,
/// and the most that an instance gets if every node uses it.
const QUERIES_SENT_MAX: u32 = 64;
const QUERIES_RECEIVED_MAX: u32 = 256;
/// Further dials wait, the longest overdue first.
const IN_FLIGHT_MAX: usize = 64;
/// A node that is starting may fail once, which neither excludes it nor shows in the status.
const REPORTED_FAILURES_MIN: u32 = 2;

/// The nodes that this one cannot dial although they are not down, with the reason.
pub(crate) type Unreachable = BTreeMap<NodeName, Warning>;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Dial {
    pub(super) node: NodeName,
    pub(super) target: Target,
    pub(super) address: SocketAddr,
}

/// A port is dialed until it is first reached, and an instance for as long as it is wanted.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Target {
    /// Dialed from a new socket, for which a NAT has no mapping.
    GossipPort,
    ServicePort,
    /// With its Service and its server name.
    Instance(ResourceName, String),
}

/// The key of the cluster that wants a dial; `None` for the peer list.
type Owner = Option<Arc<str>>;

#[derive(Default)]
pub(super) struct Dials {
    pub(super) mesh_size: u32,
    wanted: BTreeMap<Owner, BTreeSet<Dial>>,
    states: BTreeMap<Dial, State>,
    in_flight: JoinSet<(Dial, bool)>,
    /// The clusters with a changed result.
    changed: BTreeSet<Arc<str>>,
}

struct State {
    owners: BTreeSet<Owner>,
    /// Since the last success; `None` before the first result.
    failures: Option<u32>,
    /// `None` while it is in flight, and for a port that was reached.
    due: Option<Instant>,
}

impl Dials {
    /// Replaces the dials that `owner` wants. Results that have no owner left are forgotten.
    pub(super) fn want(&mut self, owner: Owner, dials: BTreeSet<Dial>) {
        let before = self.wanted.remove(&owner).unwrap_or_default();
        for dial in before.difference(&dials) {
            if let Some(state) = self.states.get_mut(dial) {
                state.owners.remove(&owner);
                if state.owners.is_empty() {
                    self.states.remove(dial);
                }
            }
        }
        for dial in dials.difference(&before) {
            // All agents lose the servers at the same time.
            let intervals = match dial.target {
                Target::Instance(..) => self.mesh_size / QUERIES_RECEIVED_MAX,
                _ => 0,
            };
            let delay = (INTERVAL * intervals).mul_f64(rand::random());
            let state = self.states.entry(dial.clone()).or_insert_with(|| State {
                owners: BTreeSet::new(),
                failures: None,
                due: Some(Instant::now() + delay),
            });
            state.owners.insert(owner.clone());
        }
        if !dials.is_empty() {
            self.wanted.insert(owner, dials);
        }
    }

    /// `None` before its first result.
    pub(super) fn has_passed(&self, dial: &Dial) -> Option<bool> {
        Some(self.states.get(dial)?.failures? == 0)
    }

    pub(super) fn keeps_failing(&self, dial: &Dial) -> bool {
        self.states.get(dial).and_then(|it| it.failures) >= Some(REPORTED_FAILURES_MIN)
    }

    pub(super) fn start_due(&mut self, now: Instant, certificates: &ServiceCertificates) {
        let all = self.states.iter_mut();
        let mut due = Vec::from_iter(all.filter(|(_, it)| it.due.is_some_and(|due| due <= now)));
        due.sort_by_key(|(_, it)| it.due);
        due.truncate(IN_FLIGHT_MAX - self.in_flight.len());
        for (dial, state) in due {
            state.due = None;
            self.in_flight.spawn(dial.clone().run(certificates.clone()));
        }
    }

    /// Waits until a dial ends. Returns `None` if none is in flight. Cancel-safe.
    pub(super) async fn ended(&mut self) -> Option<()> {
        let (dial, has_passed) = self.in_flight.join_next().await?.ok()?;
        self.record(&dial, has_passed);
        Some(())
    }

    /// The clusters with a changed result since the last call.
    pub(super) fn take_changed(&mut self) -> BTreeSet<Arc<str>> {
        while let Some(Ok((dial, has_passed))) = self.in_flight.try_join_next() {
            self.record(&dial, has_passed);
        }
        std::mem::take(&mut self.changed)
    }

    /// `local` is this node.
    pub(super) fn unreachable(&self, local: &NodeName) -> Unreachable {
        let mut nodes = Unreachable::new();
        // A node's gossip port sorts before its service port.
        for (dial, state) in &self.states {
            let (about, cause, protocol) = match (&dial.target, state.failures) {
                (Target::GossipPort, Some(REPORTED_FAILURES_MIN..)) => {
                    (sites::INBOUND, "it can only dial out", "UDP")
                }
                (Target::ServicePort, Some(REPORTED_FAILURES_MIN..)) => {
                    (sites::SERVICE_PORT, "it is blocked", "TCP")
                }
                (Target::ServicePort, Some(0)) => {
                    nodes.remove(&dial.node);
                    continue;
                }
                _ => continue,
            };
            nodes.entry(dial.node.clone()).or_insert_with(|| Warning {
                about: about.to_owned(),
                fault: format!(
                    "{cause} ({local} cannot reach {protocol} {}), so other zones route no calls \
                     to this node",
                    dial.address
                ),
            });
        }
        nodes
    }

    fn record(&mut self, dial: &Dial, has_passed: bool) {
        let count = self.states.len() as u32;
        let is_changed = self.has_passed(dial) != Some(has_passed);
        let Some(state) = self.states.get_mut(dial) else {
            return;
        };
        let failures = match has_passed {
            true => 0,
            false => state.failures.unwrap_or(0).saturating_add(1),
        };
        if is_changed || failures == REPORTED_FAILURES_MIN {
            self.changed.extend(state.owners.iter().flatten().cloned());
        }
        let intervals = match dial.target {
            Target::Instance(..) => {
                1 + (count / QUERIES_SENT_MAX).max(self.mesh_size / QUERIES_RECEIVED_MAX)
            }
            // Calls may be waiting for it.
            Target::ServicePort => failures.min(1),
            Target::GossipPort => failures.min(INTERVALS_MAX),
        };
        state.failures = Some(failures);
        state.due = (intervals > 0).then(|| Instant::now() + INTERVAL * intervals);
    }
}

impl Dial {
    async fn run(self, certificates: ServiceCertificates) -> (Self, bool) {
        let attempt = async {
            match &self.target {
                Target::GossipPort => mesh_gossip::probe(self.address, TIMEOUT).await.is_ok(),
                Target::ServicePort => TcpStream::connect(self.address).await.is_ok(),
                Target::Instance(service, name) => {
                    is_instance_usable(&certificates, self.address, service, name)
                        .await
                        .unwrap_or(false)
                }
            }
        };
        let has_passed = timeout(TIMEOUT, attempt).await.unwrap_or(false);
        (self, has_passed)
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpSocket;

    use super::*;

    #[tokio::test]
    async fn a_closed_service_port_is_reported_and_dialed_until_it_opens() {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let dial = Dial {
            node: "n2".parse().unwrap(),
            target: Target::ServicePort,
            address: socket.local_addr().unwrap(),
        };
        let (mut dials, local) = (Dials::default(), "n1".parse::<NodeName>().unwrap());
        let later = || Instant::now() + INTERVAL * INTERVALS_MAX;
        dials.want(Some("api".into()), [dial.clone()].into());
        for keeps_failing in [false, true] {
            assert!(dials.unreachable(&local).is_empty());
            dials.start_due(later(), &ServiceCertificates::default());
            dials.ended().await.unwrap();
            assert_eq!(dials.take_changed().len(), 1);
            assert_eq!(dials.keeps_failing(&dial), keeps_failing);
        }
        assert_eq!(
            dials.unreachable(&local)[&dial.node].about,
            sites::SERVICE_PORT
        );

        let _listener = socket.listen(1).unwrap();
        for ended in [Some(()), None] {
            dials.start_due(later(), &ServiceCertificates::default());
            assert_eq!(dials.ended().await, ended);
        }
        assert_eq!(dials.has_passed(&dial), Some(true));
        dials.want(Some("api".into()), BTreeSet::new());
        assert_eq!(dials.has_passed(&dial), None);
    }
}
