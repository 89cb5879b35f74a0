//! The `skein_gossip_*` metrics.

use prometheus_client::encoding::{EncodeLabelSet, EncodeLabelValue};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Registry, Unit};

use crate::peers::{Liveness, Peers};

/// Why a datagram or message was dropped. The variant names are metric label values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, EncodeLabelValue)]
pub enum DropReason {
    /// Truncated, or of another protocol or version.
    Malformed,
    /// Sealed with a key that is not in the key ring.
    UnknownKey,
    /// Authentication failed: the datagram was corrupted or forged.
    Forged,
    /// Already received, or older than the replay window.
    Replayed,
    /// Sent by this process, which happens when a node is in its own seed list.
    Own,
    /// Sent to a member of another cell, which happens for a while after a node has changed its cell.
    OtherCell,
    /// The fragment is inconsistent with the rest of its message.
    Misfit,
    /// Not all fragments arrived before the reassembly timeout.
    Incomplete,
    /// Authenticated, but not a valid message of this version.
    Undecodable,
    /// This node's digest is too large to respond to another digest.
    Crowded,
    /// A reject that matches no recently sent datagram.
    StrayReject,
    /// An outgoing message exceeded the size limit.
    Oversized,
    /// An outgoing datagram could not be sent.
    Unsent,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct DropLabel {
    reason: DropReason,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct PeersLabel {
    liveness: Liveness,
}

/// The metrics of one [`Gossip`](crate::Gossip) instance. Clones share the same counters.
#[derive(Debug, Clone, Default)]
pub struct GossipMetrics {
    pub(crate) received: Counter,
    pub(crate) received_bytes: Counter,
    pub(crate) sent: Counter,
    pub(crate) sent_bytes: Counter,
    pub(crate) rejects: Counter,
    pub(crate) restarts: Counter,
    pub(crate) freezes: Counter,
    pub(crate) reports_written: Counter,
    pub(crate) reports_decoded: Counter,
    dropped: Family<DropLabel, Counter>,
    peers: Family<PeersLabel, Gauge>,
}

impl GossipMetrics {
    /// Registers the metrics with the prefix `skein_gossip_`.
    pub fn register(&self, registry: &mut Registry) {
        let registry = registry.sub_registry_with_prefix("skein_gossip");
        let peers = "Known gossip peers, excluding this node: `Alive`, `Down` or `Left`";
        registry.register("peers", peers, self.peers.clone());
        let counters = [
            (
                "datagrams_received",
                "Datagrams received, including invalid ones",
                &self.received,
            ),
            (
                "datagrams_sent",
                "Datagrams sent, excluding rejects",
                &self.sent,
            ),
            (
                "rejects_sent",
                "Rejects sent for datagrams with an unknown key, including other nodes' regular \
                 port checks",
                &self.rejects,
            ),
            (
                "engine_restarts",
                "Restarts of the gossip engine after a failure",
                &self.restarts,
            ),
            (
                "freezes",
                "Times this process stalled, which suspends failure detection",
                &self.freezes,
            ),
            (
                "reports_written",
                "Health reports that this node published, resent or withdrew",
                &self.reports_written,
            ),
            (
                "reports_decoded",
                "Health reports from peers that this node decoded",
                &self.reports_decoded,
            ),
        ];
        for (name, help, counter) in counters {
            registry.register(name, help, counter.clone());
        }
        let received = self.received_bytes.clone();
        registry.register_with_unit("received", "Bytes received", Unit::Bytes, received);
        let sent = self.sent_bytes.clone();
        registry.register_with_unit("sent", "Bytes sent", Unit::Bytes, sent);
        let dropped = "Datagrams and messages dropped, by reason";
        registry.register("dropped", dropped, self.dropped.clone());
    }

    /// Number of datagrams received, including invalid ones.
    pub fn received(&self) -> u64 {
        self.received.get()
    }

    /// Number of datagrams sent.
    pub fn sent(&self) -> u64 {
        self.sent.get()
    }

    /// Number of datagrams or messages dropped for `reason`.
    pub fn dropped(&self, reason: DropReason) -> u64 {
        self.dropped.get_or_create(&DropLabel { reason }).get()
    }

    pub(crate) fn count_dropped(&self, reason: DropReason, times: usize) {
        self.dropped
            .get_or_create(&DropLabel { reason })
            .inc_by(times as u64);
    }

    pub(crate) fn record_peers(&self, peers: &Peers) {
        for liveness in [Liveness::Alive, Liveness::Down, Liveness::Left] {
            let count = peers
                .iter()
                .filter(|peer| peer.liveness == liveness)
                .count();
            self.peers
                .get_or_create(&PeersLabel { liveness })
                .set(count as i64);
        }
    }
}
