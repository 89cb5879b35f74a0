//! HTTP/3 metrics, exported only for the listeners that serve it. The totals include this traffic.

use std::fmt;

use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType;

use super::{Definition, MetricSources, encode_each};
use crate::stats::counters::ListenerCounters;

const LISTENERS: &[Definition<ListenerCounters>] = &[
    ("http_downstream_cx_http3", "HTTP/3 connections", |c| {
        &c.http3.connections
    }),
    ("http_downstream_rq_http3", "HTTP/3 requests", |c| {
        &c.http3.requests
    }),
    (
        "listener_quic_retries",
        "QUIC clients that were asked to prove their address",
        |c| &c.http3.retries,
    ),
];

pub(super) fn encode(encoder: &mut DescriptorEncoder<'_>, sources: &MetricSources) -> fmt::Result {
    let listeners = sources.config.listeners.values();
    let series = listeners
        .filter(|listener| listener.has_http3())
        .filter_map(|listener| sources.listeners.get_key_value(&listener.name.to_string()))
        .map(|(name, counters)| (&**name, &**counters));
    encode_each(encoder, LISTENERS, MetricType::Counter, "listener", series)
}
