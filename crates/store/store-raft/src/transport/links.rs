//! The control connection and traffic counters for each other member.
//!
//! A control connection carries heartbeats, votes, leadership transfers and probes. It is shared
//! and kept open, so that a vote does not spend its timeout on TCP and TLS handshakes.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use model::NodeId;
use parking_lot::Mutex;
use prost::Message;
use rpc::Channel;
use store_api::skeinpb::raft_client::RaftClient;
use store_disk::Histogram;
use tls::Dialer;
use tonic::{Response, Status};

use super::{CallResult, connection, unreachable};
use crate::config::timings::Timings;
use crate::health::evidence::Evidence;
use crate::provisional::Periods;
use crate::reversion::ReversionMonitor;
use crate::transport::addresses::Addresses;
use crate::transport::identity::LocalIdentity;

/// The upper bound of the first round-trip time bucket, as in etcd.
const ROUND_TRIP_BUCKET: Duration = Duration::from_micros(100);

/// The Raft traffic between this node and one other member, since the start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerStats {
    /// Bytes of requests and responses that were sent to it.
    pub sent_bytes: u64,
    /// Bytes of requests and responses that were received from it.
    pub received_bytes: u64,
    /// Calls to it that failed or timed out.
    pub sent_failures: u64,
    /// Its append streams and snapshot transfers that failed.
    pub received_failures: u64,
    /// Whether it responded to the last probe; `None` if this node does not probe it.
    pub active: Option<bool>,
    /// How often it stopped responding to probes.
    pub disconnects: u64,
    /// The round-trip times of probes.
    pub round_trips: Histogram,
}

impl Default for PeerStats {
    fn default() -> Self {
        Self {
            sent_bytes: 0,
            received_bytes: 0,
            sent_failures: 0,
            received_failures: 0,
            active: None,
            disconnects: 0,
            round_trips: Histogram::new(ROUND_TRIP_BUCKET),
        }
    }
}

#[derive(Default)]
struct Link {
    /// False for a link that a late call has opened again after the member was removed.
    is_member: bool,
    control: Option<Control>,
    stats: PeerStats,
    last_round_trip: Duration,
}

struct Control {
    peer_addr: String,
    client: RaftClient<Channel>,
}

/// The links of one node.
pub(crate) struct Links {
    pub(crate) identity: Arc<LocalIdentity>,
    pub(crate) addresses: Arc<Addresses>,
    pub(crate) timings: Timings,
    pub(crate) evidence: Evidence,
    pub(crate) provisional: Periods,
    pub(crate) reversion: Arc<ReversionMonitor>,
    pub(crate) tls: Option<Dialer>,
    /// At most one entry for each member.
    links: Mutex<BTreeMap<NodeId, Link>>,
    /// Cloned by each vote request while it is in flight.
    votes: Arc<()>,
}

impl Links {
    pub(crate) fn new(
        identity: Arc<LocalIdentity>,
        tls: Option<Dialer>,
        timings: Timings,
        reversion: ReversionMonitor,
    ) -> Self {
        Self {
            identity,
            addresses: Arc::default(),
            timings,
            evidence: Evidence::default(),
            provisional: Periods::default(),
            reversion: Arc::new(reversion),
            tls,
            links: Mutex::default(),
            votes: Arc::default(),
        }
    }

    /// Keeps a link for each of these members, and closes all others.
    pub(crate) fn set_members(&self, members: &BTreeSet<NodeId>) {
        (self.evidence.peers).send_modify(|peers| peers.retain(|id, _| members.contains(id)));
        let mut links = self.links.lock();
        links.retain(|id, _| members.contains(id));
        for id in members.iter().filter(|id| **id != self.identity.node()) {
            links.entry(*id).or_default().is_member = true;
        }
    }

    /// A client with its own connection.
    pub(super) fn connect(&self, peer_addr: &str) -> Result<RaftClient<Channel>, String> {
        connection::connect(peer_addr, self.tls.as_ref(), &self.timings)
    }

    /// The client of the control connection to a member, at its current address or else at
    /// `recorded`.
    pub(super) fn control(&self, id: NodeId, recorded: &str) -> CallResult<RaftClient<Channel>> {
        let peer_addr = self.addresses.of(id);
        let peer_addr = peer_addr.unwrap_or_else(|| recorded.to_owned());
        let mut links = self.links.lock();
        let link = links.entry(id).or_default();
        if let Some(control) = link
            .control
            .as_ref()
            .filter(|open| open.peer_addr == peer_addr)
        {
            return Ok(control.client.clone());
        }
        let client = self.connect(&peer_addr).map_err(unreachable)?;
        link.control = Some(Control {
            peer_addr,
            client: client.clone(),
        });
        Ok(client)
    }

    /// Waits for the response to a call, for at most `timeout`.
    pub(super) async fn call<T>(
        &self,
        target: NodeId,
        timeout: Duration,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> CallResult<T> {
        let reason = match tokio::time::timeout(timeout, call).await {
            Ok(Ok(response)) => return Ok(response.into_inner()),
            Ok(Err(status)) => format!("{target}: {}", status.message()),
            Err(_) => format!("{target}: no response in {timeout:?}"),
        };
        self.send_failed(target);
        Err(unreachable(reason))
    }

    fn count(&self, id: NodeId, change: impl FnOnce(&mut PeerStats)) {
        if let Some(link) = self.links.lock().get_mut(&id) {
            change(&mut link.stats);
        }
    }

    pub(crate) fn sent(&self, to: NodeId, message: &impl Message) {
        let bytes = message.encoded_len() as u64;
        self.count(to, |stats| stats.sent_bytes += bytes);
    }

    pub(crate) fn received(&self, from: NodeId, message: &impl Message) {
        let bytes = message.encoded_len() as u64;
        self.count(from, |stats| stats.received_bytes += bytes);
    }

    pub(super) fn send_failed(&self, to: NodeId) {
        self.count(to, |stats| stats.sent_failures += 1);
    }

    pub(crate) fn receive_failed(&self, from: NodeId) {
        self.count(from, |stats| stats.received_failures += 1);
    }

    /// Records the result of a probe: its duration, or `None` if it failed.
    pub(super) fn probed(&self, id: NodeId, duration: Option<Duration>) {
        let mut links = self.links.lock();
        let Some(link) = links.get_mut(&id) else {
            return;
        };
        let was_active = link.stats.active.replace(duration.is_some()) == Some(true);
        match duration {
            // The first probe also pays for the handshakes.
            Some(_) if !was_active => {}
            Some(duration) => {
                link.stats.round_trips.observe(duration);
                link.last_round_trip = duration;
            }
            None => {
                link.stats.disconnects += u64::from(was_active);
                link.last_round_trip = Duration::ZERO;
                // After a partition a new connection works sooner than TCP retransmits on the old
                // one.
                link.control = None;
            }
        }
    }

    /// Resets the probe state and closes the control connection of every member not in `probed`.
    pub(super) fn keep_probed(&self, probed: &BTreeSet<NodeId>) {
        for (id, link) in self.links.lock().iter_mut() {
            if !probed.contains(id) && link.stats.active.take().is_some() {
                link.last_round_trip = Duration::ZERO;
                link.control = None;
            }
        }
    }

    /// The longest of the latest round trips to the members that respond.
    pub(crate) fn slowest_round_trip(&self) -> Duration {
        let links = self.links.lock();
        let round_trips = links.values().map(|link| link.last_round_trip);
        round_trips.max().unwrap_or_default()
    }

    /// Marks a vote request as in flight until the result is dropped.
    pub(super) fn vote_in_flight(&self) -> Arc<()> {
        self.votes.clone()
    }

    /// Whether this node is waiting for the response to a vote request.
    pub(crate) fn awaits_votes(&self) -> bool {
        Arc::strong_count(&self.votes) > 1
    }

    /// The counters of the members with which there has been any traffic.
    pub(crate) fn stats(&self) -> BTreeMap<NodeId, PeerStats> {
        let links = self.links.lock();
        links
            .iter()
            .filter(|(_, link)| link.is_member && link.stats != PeerStats::default())
            .map(|(id, link)| (*id, link.stats))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_late_call_does_not_bring_back_the_counters_of_a_removed_member() {
        let dir = tempfile::tempdir().unwrap();
        let data = store_disk::DataDir::open(dir.path()).unwrap();
        let reversion = ReversionMonitor::open(&data, 0);
        let identity = LocalIdentity::new(data);
        let links = Links::new(Arc::new(identity), None, Timings::default(), reversion);
        let peer = NodeId(7);
        for members in [BTreeSet::from([peer]), BTreeSet::new()] {
            links.set_members(&members);
            assert!(links.control(peer, "127.0.0.1:1").is_ok());
            links.send_failed(peer);
            assert!(links.stats().keys().eq(&members));
        }
    }
}
