//! Metrics of peer connections and backend commits, with etcd's names. `store-raft` does the
//! counting.

use std::collections::BTreeMap;
use std::fmt;

use model::NodeId;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use store_raft::{Histogram, PeerStats, Store};

/// A counter with one series for each peer.
struct PeerCounter {
    /// The format adds `_total`.
    name: &'static str,
    help: &'static str,
    /// The label that holds the peer's id.
    label: &'static str,
    value: fn(&PeerStats) -> u64,
}

const COUNTERS: [PeerCounter; 4] = [
    PeerCounter {
        name: "etcd_network_peer_sent_bytes",
        help: "Bytes of Raft messages sent to a peer",
        label: "To",
        value: |peer| peer.sent_bytes,
    },
    PeerCounter {
        name: "etcd_network_peer_received_bytes",
        help: "Bytes of Raft messages received from a peer",
        label: "From",
        value: |peer| peer.received_bytes,
    },
    PeerCounter {
        name: "etcd_network_peer_sent_failures",
        help: "Calls to a peer that failed or timed out",
        label: "To",
        value: |peer| peer.sent_failures,
    },
    PeerCounter {
        name: "etcd_network_peer_received_failures",
        help: "Interrupted streams of entries or snapshots from a peer",
        label: "From",
        value: |peer| peer.received_failures,
    },
];

/// The values of one scrape.
#[derive(Debug)]
pub(super) struct PeerMetrics {
    local: NodeId,
    peers: BTreeMap<NodeId, PeerStats>,
    commit_times: Histogram,
}

impl PeerMetrics {
    pub(super) fn of(store: &Store) -> Self {
        Self {
            local: store.id(),
            peers: store.peer_stats(),
            commit_times: store.commit_times(),
        }
    }

    pub(super) fn encode_into(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        for PeerCounter {
            name,
            help,
            label,
            value,
        } in COUNTERS
        {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
            for (id, peer) in &self.peers {
                encode_counter(family.encode_family(&[(label, hex(*id))])?, value(peer))?;
            }
        }
        self.encode_probes(encoder)?;
        let name = "etcd_disk_backend_commit_duration_seconds";
        let help = "Time to write a batch of applied changes to disk; no request waits for it";
        let metric = encoder.encode_descriptor(name, help, None, MetricType::Histogram)?;
        encode_histogram(metric, &self.commit_times)
    }

    fn encode_probes(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let probed = || self.peers.iter().filter(|(_, peer)| peer.active.is_some());
        let link = |remote: &NodeId| [("Local", hex(self.local)), ("Remote", hex(*remote))];

        let name = "etcd_network_active_peers";
        let help = "Whether a peer responded to the last probe: 1 if it did, 0 if not";
        let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
        for (id, peer) in probed() {
            let active = i64::from(peer.active == Some(true));
            family.encode_family(&link(id))?.encode_gauge(&active)?;
        }

        let name = "etcd_network_disconnected_peers";
        let help = "Times that a peer stopped responding to probes";
        let mut family = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
        for (id, peer) in probed() {
            encode_counter(family.encode_family(&link(id))?, peer.disconnects)?;
        }

        let name = "etcd_network_peer_round_trip_time_seconds";
        let help = "Round-trip time of probes to a peer";
        let mut family = encoder.encode_descriptor(name, help, None, MetricType::Histogram)?;
        for (id, peer) in probed() {
            let labels = [("To", hex(*id))];
            encode_histogram(family.encode_family(&labels)?, &peer.round_trips)?;
        }
        Ok(())
    }
}

impl Collector for PeerMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        self.encode_into(&mut encoder)
    }
}

/// A member's id as etcd prints it.
fn hex(id: NodeId) -> String {
    format!("{:x}", id.0)
}

fn encode_counter(mut metric: MetricEncoder<'_>, value: u64) -> fmt::Result {
    metric.encode_counter::<NoLabelSet, _, u64>(&value, None)
}

fn encode_histogram(mut metric: MetricEncoder<'_>, histogram: &Histogram) -> fmt::Result {
    let buckets = histogram.buckets();
    metric.encode_histogram::<NoLabelSet>(histogram.seconds(), histogram.count(), &buckets, None)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use prometheus_client::encoding::text::encode;
    use prometheus_client::registry::Registry;

    use super::*;

    #[test]
    fn series_have_the_names_and_labels_that_etcds_alerts_use() {
        let mut peer = PeerStats {
            sent_bytes: 1,
            received_bytes: 2,
            sent_failures: 3,
            received_failures: 4,
            active: Some(true),
            disconnects: 5,
            ..PeerStats::default()
        };
        peer.round_trips.observe(Duration::from_millis(350));
        let mut registry = Registry::default();
        registry.register_collector(Box::new(PeerMetrics {
            local: NodeId(0xa),
            peers: [(NodeId(0xb), peer), (NodeId(0xc), PeerStats::default())].into(),
            commit_times: peer.round_trips,
        }));
        let mut text = String::new();
        encode(&mut text, &registry).unwrap();
        for expected in [
            r#"etcd_network_peer_sent_bytes_total{To="b"} 1"#,
            r#"etcd_network_peer_received_bytes_total{From="b"} 2"#,
            r#"etcd_network_peer_sent_failures_total{To="b"} 3"#,
            r#"etcd_network_peer_received_failures_total{From="b"} 4"#,
            r#"etcd_network_active_peers{Local="a",Remote="b"} 1"#,
            r#"etcd_network_disconnected_peers_total{Local="a",Remote="b"} 5"#,
            r#"etcd_network_peer_round_trip_time_seconds_sum{To="b"} 0.35"#,
            r#"etcd_disk_backend_commit_duration_seconds_bucket{le="0.2048"} 0"#,
            r#"etcd_disk_backend_commit_duration_seconds_bucket{le="0.4096"} 1"#,
            r#"etcd_disk_backend_commit_duration_seconds_bucket{le="+Inf"} 1"#,
        ] {
            let found = text.lines().any(|line| line == expected);
            assert!(found, "{expected} is missing in\n{text}");
        }
        assert!(!text.contains(r#"Remote="c""#), "c is not probed");
    }
}
