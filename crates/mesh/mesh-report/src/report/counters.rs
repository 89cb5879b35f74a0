//! A node's traffic by flow and endpoint: differences between readings, and sums.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::calls::CallTraffic;
use super::traffic::{Latency, Traffic, is_default};

/// The virtual host and route of the flow that counts the traffic beyond a node's limit of flows.
/// No name starts with `_`.
pub const OVERFLOW: &str = "_other";
/// The listener of the flows that count the second hop of calls between services.
pub const SERVICE_PORT: &str = "_service-port";

/// The traffic of a span of time. Only flows and endpoints with traffic are listed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Counters {
    /// The length of the span, in milliseconds.
    pub span_ms: u64,
    /// The traffic of all listeners.
    pub total: Traffic,
    /// The same traffic by the way it took. Each request is in one flow.
    pub flows: Vec<Flow>,
    /// The attempts at each endpoint, retries and mirrored requests included.
    pub endpoints: Vec<EndpointTraffic>,
    /// The calls that the node's service instances received. They are in the flows as well.
    #[serde(skip_serializing_if = "is_default")]
    pub calls: Vec<CallTraffic>,
    /// The requests that were in flight at the end of the span.
    #[serde(skip_serializing_if = "is_default")]
    pub in_flight: Vec<InFlight>,
    /// False for a 0.2 node, whose outcomes and requests in flight are unknown rather than zero.
    #[serde(skip_serializing_if = "is_default")]
    pub has_outcomes: bool,
}

/// A way through the proxy, named as in the labels of metrics.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct FlowKey {
    /// The listener's name.
    pub listener: Arc<str>,
    /// The virtual host's name. Absent for TCP and UDP, and if no route matched.
    #[serde(skip_serializing_if = "is_default")]
    pub host: Option<Arc<str>>,
    /// The route's name, or else its index in the virtual host. Present whenever the host is.
    #[serde(skip_serializing_if = "is_default")]
    pub route: Option<Arc<str>>,
    /// The cluster as `namespace/name`. Absent if the request ended before one was chosen.
    #[serde(skip_serializing_if = "is_default")]
    pub cluster: Option<Arc<str>>,
}

impl FlowKey {
    /// The listener of the first hop of calls between services, also in logs and metrics.
    pub const SERVICE_CALLS: &str = "_service-calls";
}

/// The traffic of one way through the proxy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Flow {
    /// The way.
    pub key: FlowKey,
    /// Identifies the series in its process. A flow that expires and returns gets a new one.
    #[serde(skip_serializing_if = "is_default")]
    pub series: u64,
    /// What was counted.
    pub traffic: Traffic,
}

/// The ages of a flow's unfinished requests, of those that are older than half a second.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct InFlight {
    /// The flow. A request that waits for a filter has no cluster yet.
    pub key: FlowKey,
    /// Requests without a response head, and TCP connections without an upstream connection.
    #[serde(skip_serializing_if = "is_default")]
    pub waiting: Latency,
    /// Requests whose response body has not ended, except tunnels.
    #[serde(skip_serializing_if = "is_default")]
    pub streaming: Latency,
}

/// The attempts at one endpoint.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EndpointTraffic {
    /// The cluster as `namespace/name`.
    pub cluster: Arc<str>,
    /// The endpoint's address, as in access logs.
    pub address: Arc<str>,
    /// The attempts that got a response head or failed.
    pub requests: u64,
    /// Those that failed or got a 5xx response.
    #[serde(skip_serializing_if = "is_default")]
    pub errors: u64,
}

/// What a node knows about the calls to single instances, which it names by their registration's id.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct InstanceTraffic {
    /// The `calls` that each of its own instances has received since it last started.
    pub served: BTreeMap<String, Counters>,
    /// The instances, on any node, that its outlier detection has ejected, by cluster.
    pub ejected: BTreeMap<String, Vec<String>>,
}

impl Counters {
    /// What one process counted after its reading `earlier`.
    pub fn since(&self, earlier: &Self) -> Self {
        let flows = earlier.flows.iter();
        let before: HashMap<_, _> = flows.map(|flow| (flow.series, &flow.traffic)).collect();
        let flows = self.flows.iter().filter_map(|flow| {
            let before = before.get(&flow.series);
            let traffic = before.map_or(flow.traffic, |before| flow.traffic.since(before));
            (!traffic.is_empty()).then(|| Flow {
                traffic,
                ..flow.clone()
            })
        });
        let endpoints = earlier.endpoints.iter();
        let before: HashMap<_, _> = endpoints.map(|it| (it.key(), it)).collect();
        let endpoints = self.endpoints.iter().filter_map(|now| {
            let before = before.get(&now.key());
            let before = before.filter(|before| before.requests <= now.requests);
            let requests = now.requests - before.map_or(0, |before| before.requests);
            let errors = before.map_or(now.errors, |it| now.errors.saturating_sub(it.errors));
            (requests > 0 || errors > 0).then(|| EndpointTraffic {
                requests,
                errors,
                ..now.clone()
            })
        });
        let before: HashMap<_, _> = earlier.calls.iter().map(|it| (it.key(), it)).collect();
        let calls = self.calls.iter();
        let calls = calls.filter_map(|now| now.since(before.get(&now.key()).copied()));
        Self {
            span_ms: self.span_ms.saturating_sub(earlier.span_ms),
            total: self.total.since(&earlier.total),
            flows: flows.collect(),
            endpoints: endpoints.collect(),
            calls: calls.collect(),
            in_flight: self.in_flight.clone(),
            has_outcomes: self.has_outcomes,
        }
    }

    /// Adds up the traffic of several nodes, sorted by key. The span is the longest of theirs, the
    /// series are 0, and requests in flight are left out.
    pub fn sum<'a>(all: impl IntoIterator<Item = &'a Self>) -> Self {
        let mut sum = Self::default();
        let mut flows: BTreeMap<&FlowKey, Traffic> = BTreeMap::new();
        let mut endpoints = BTreeMap::new();
        let mut calls = BTreeMap::new();
        for (index, counters) in all.into_iter().enumerate() {
            sum.has_outcomes = counters.has_outcomes && (index == 0 || sum.has_outcomes);
            sum.span_ms = sum.span_ms.max(counters.span_ms);
            sum.total.add(&counters.total);
            for flow in &counters.flows {
                flows.entry(&flow.key).or_default().add(&flow.traffic);
            }
            for endpoint in &counters.endpoints {
                let entry = endpoints.entry(endpoint.key());
                entry
                    .and_modify(|sum: &mut EndpointTraffic| sum.add(endpoint))
                    .or_insert_with(|| endpoint.clone());
            }
            for call in &counters.calls {
                calls
                    .entry(call.key())
                    .and_modify(|sum: &mut CallTraffic| sum.add(call))
                    .or_insert_with(|| call.clone());
            }
        }
        let flow = |(key, traffic): (&FlowKey, Traffic)| Flow {
            key: key.clone(),
            series: 0,
            traffic,
        };
        sum.flows = flows.into_iter().map(flow).collect();
        sum.endpoints = endpoints.into_values().collect();
        sum.calls = calls.into_values().collect();
        sum
    }

    /// Adds up the flows for which `group` returns the same value, such as their virtual host.
    pub fn group_by<'a, K: Ord>(
        &'a self,
        group: impl Fn(&'a FlowKey) -> Option<K>,
    ) -> BTreeMap<K, Traffic> {
        let mut groups: BTreeMap<K, Traffic> = BTreeMap::new();
        for flow in &self.flows {
            if let Some(key) = group(&flow.key) {
                groups.entry(key).or_default().add(&flow.traffic);
            }
        }
        groups
    }

    /// The total without the second hop of calls between services, so that each call counts once
    /// in the sum of all nodes.
    pub fn first_hops(&self) -> Traffic {
        let flows = self.flows.iter();
        let second_hops = flows.filter(|flow| *flow.key.listener == *SERVICE_PORT);
        second_hops.fold(self.total, |total, flow| {
            total.combine(&flow.traffic, u64::saturating_sub)
        })
    }

    /// Converts a count in this span to a rate.
    pub fn per_second(&self, count: u64) -> f64 {
        match self.span_ms {
            0 => 0.0,
            span_ms => count as f64 * 1000.0 / span_ms as f64,
        }
    }
}

impl EndpointTraffic {
    fn key(&self) -> (&str, &str) {
        (&self.cluster, &self.address)
    }

    fn add(&mut self, other: &Self) {
        self.requests = self.requests.saturating_add(other.requests);
        self.errors = self.errors.saturating_add(other.errors);
    }
}
