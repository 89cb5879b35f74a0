//! The metrics of virtual hosts and routes.

use std::fmt;

use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType;

use super::{CLASSES, Definition, encode_counter, encode_histogram, total};
use crate::stats::counters::RouteCounters;
use crate::stats::routes::{RouteStats, Series};

/// The names lack their prefix.
const COUNTERS: &[Definition<RouteCounters>] = &[
    ("rq", "Requests finished", |c| &c.requests),
    (
        "rq_grpc_errors",
        "gRPC calls that ended with a status other than OK",
        |c| &c.grpc_errors,
    ),
    ("rq_rx_bytes", "Body bytes received", |c| &c.bytes_received),
    ("rq_tx_bytes", "Body bytes sent", |c| &c.bytes_sent),
];

pub(super) fn encode(encoder: &mut DescriptorEncoder<'_>, stats: &RouteStats) -> fmt::Result {
    encode_all(encoder, "vhost", &stats.hosts())?;
    encode_all(encoder, "vhost_route", &stats.routes())
}

fn encode_all(encoder: &mut DescriptorEncoder<'_>, prefix: &str, all: &[Series]) -> fmt::Result {
    for (name, help, counter) in COUNTERS {
        let name = format!("{prefix}_{name}");
        let mut metric = encoder.encode_descriptor(&name, help, None, MetricType::Counter)?;
        for Series { labels, workers } in all {
            encode_counter(&mut metric, labels, total(workers, counter))?;
        }
    }
    let (name, help) = (format!("{prefix}_rq_xx"), "Responses by status class");
    let mut metric = encoder.encode_descriptor(&name, help, None, MetricType::Counter)?;
    for Series { labels, workers } in all {
        for (class, label) in CLASSES.into_iter().enumerate() {
            let own = labels.iter().map(|(name, value)| (*name, &**value));
            let labels: Vec<_> = own.chain([("response_code_class", label)]).collect();
            let count = total(workers, |c| &c.responses[class]);
            encode_counter(&mut metric, &labels, count)?;
        }
    }
    let name = format!("{prefix}_rq_time_seconds");
    let help = "Time from the request head to the end of the response";
    let mut metric = encoder.encode_descriptor(&name, help, None, MetricType::Histogram)?;
    for Series { labels, workers } in all {
        encode_histogram(&mut metric, labels.clone(), workers, |c| &c.time)?;
    }
    Ok(())
}
