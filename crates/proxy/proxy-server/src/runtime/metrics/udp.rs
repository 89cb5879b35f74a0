//! UDP metrics, exported only where UDP is in use. Sessions are counted as connections.

use std::fmt;

use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType;
use proxy_config::compiled::Protocol;

use super::{Definition, MetricSources, encode_each};
use crate::stats::counters::{ClusterCounters, ListenerCounters};

const LISTENERS: &[Definition<ListenerCounters>] = &[
    (
        "udp_downstream_sess_rx_datagrams",
        "Datagrams received from clients",
        |c| &c.udp.received,
    ),
    (
        "udp_downstream_sess_tx_datagrams",
        "Datagrams sent to clients",
        |c| &c.udp.sent,
    ),
    (
        "udp_downstream_sess_dropped_datagrams",
        "Datagrams dropped because no session could be opened or the send to the client failed",
        |c| &c.udp.dropped,
    ),
    (
        "udp_downstream_sess_idle_timeout",
        "Sessions closed by the idle timeout",
        |c| &c.udp.idle,
    ),
];

const CLUSTERS: &[Definition<ClusterCounters>] = &[(
    "cluster_udp_sess_tx_errors",
    "Datagrams that could not be sent to an endpoint",
    |c| &c.datagrams_dropped,
)];

pub(super) fn encode(encoder: &mut DescriptorEncoder<'_>, sources: &MetricSources) -> fmt::Result {
    let is_udp = |name: &&String| {
        let mut listeners = sources.config.listeners.iter();
        listeners
            .any(|(configured, listener)| listener.is_udp() && configured.to_string() == **name)
    };
    let listeners = || sources.listeners.iter().filter(|(name, _)| is_udp(name));
    let series = listeners().map(|(name, counters)| (&**name, &**counters));
    encode_each(encoder, LISTENERS, MetricType::Counter, "listener", series)?;
    let protocols = sources.config.listeners.values().map(|it| &it.protocol);
    let splits = Vec::from_iter(protocols.filter_map(|protocol| match protocol {
        Protocol::Udp(udp) => Some(&udp.to),
        _ => None,
    }));
    // A target's series starts at 0, so that `rate()` sees the first error.
    let series = sources
        .clusters
        .iter()
        .map(|(key, shared)| (&**key, &*shared.workers))
        .filter(|(key, workers)| {
            splits.iter().any(|it| it.references_cluster(key))
                || workers.iter().any(|c| c.datagrams_dropped.read() > 0)
        });
    encode_each(encoder, CLUSTERS, MetricType::Counter, "cluster", series)
}
