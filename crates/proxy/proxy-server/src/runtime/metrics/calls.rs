//! The metrics of the calls that this node's service instances receive.

use std::fmt;

use mesh_report::report::CallTraffic;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType;

use super::encode_counter;

/// A metric's name, its help text, and the accessor for its value.
type Definition = (&'static str, &'static str, fn(&CallTraffic) -> u64);

const COUNTERS: &[Definition] = &[
    (
        "service_calls",
        "Requests and TCP connections received for a service, whatever the decision",
        |call| call.traffic.requests,
    ),
    (
        "service_calls_denied",
        "Calls that were denied, or ended because their permission was revoked",
        |call| call.denied,
    ),
    (
        "service_calls_would_deny",
        "Calls that only a dry run would have denied",
        |call| call.would_deny,
    ),
    (
        "service_call_errors",
        "Calls that failed at the instance or could not be delivered to it",
        |call| call.traffic.errors,
    ),
];

pub(super) fn encode(encoder: &mut DescriptorEncoder<'_>, calls: &[CallTraffic]) -> fmt::Result {
    for (name, help, value) in COUNTERS {
        let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
        for call in calls {
            let labels = [("caller", &*call.caller), ("service", &*call.service)];
            encode_counter(&mut metric, &labels, value(call))?;
        }
    }
    Ok(())
}
