//! What nodes count for each flow, and over which time.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::latency::Latency;
use crate::series::Flow;

/// An interval keeps this many flows, and ignores further ones.
const FLOWS_MAX: usize = 20_000;

/// The counters of one flow, or of several.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Counts {
    /// Finished requests, and attempted connections, UDP datagrams or handshakes.
    pub requests: u64,
    /// 5xx responses, gRPC errors, responses that were cut short, and failed attempts.
    #[serde(skip_serializing_if = "is_zero")]
    pub errors: u64,
    /// The `errors` whose response had started.
    #[serde(skip_serializing_if = "is_zero")]
    pub cut_short: u64,
    /// 4xx responses, abandoned requests and rejected connections.
    #[serde(skip_serializing_if = "is_zero")]
    pub client_errors: u64,
    /// The `client_errors` whose client left before the response.
    #[serde(skip_serializing_if = "is_zero")]
    pub abandoned: u64,
    /// The `client_errors` that an Authorization denied.
    #[serde(skip_serializing_if = "is_zero")]
    pub denied: u64,
    /// 3xx responses other than 304.
    #[serde(skip_serializing_if = "is_zero")]
    pub redirects: u64,
    /// Established TCP connections, and forwarded UDP datagrams.
    #[serde(skip_serializing_if = "is_zero")]
    pub sessions: u64,
    /// The `sessions` that are datagrams.
    #[serde(skip_serializing_if = "is_zero")]
    pub datagrams: u64,
    /// The `sessions` on which the upstream has sent data.
    #[serde(skip_serializing_if = "is_zero")]
    pub replied: u64,
    /// The connections and tunnels that a timeout closed.
    #[serde(skip_serializing_if = "is_zero")]
    pub expired: u64,
    /// A gauge: the requests that have waited for their response for seconds.
    #[serde(skip_serializing_if = "is_zero")]
    pub waiting: u64,
    /// A gauge: the equally old requests whose response has started.
    #[serde(skip_serializing_if = "is_zero")]
    pub streaming: u64,
    /// The durations of the HTTP requests.
    pub latency: Latency,
}

impl Counts {
    /// Adds the counts of another flow or node.
    pub fn add(&mut self, other: &Self) {
        *self = self.combine(other, u64::saturating_add);
    }

    pub(crate) fn sum<'a>(all: impl IntoIterator<Item = &'a Self>) -> Self {
        let mut sum = Self::default();
        all.into_iter().for_each(|it| sum.add(it));
        sum
    }

    pub(crate) fn without(&self, part: &Self) -> Self {
        self.combine(part, u64::saturating_sub)
    }

    pub(crate) fn scaled(&self, factor: f64) -> Self {
        self.combine(self, |count, _| (count as f64 * factor).round() as u64)
    }

    /// Errors and client errors.
    pub(crate) fn failures(&self) -> u64 {
        self.errors.saturating_add(self.client_errors)
    }

    /// Successes and redirects.
    pub(crate) fn served(&self) -> u64 {
        self.requests.saturating_sub(self.failures())
    }

    pub(crate) fn successes(&self) -> u64 {
        self.served().saturating_sub(self.redirects)
    }

    fn combine(&self, other: &Self, operation: impl Fn(u64, u64) -> u64) -> Self {
        Self {
            requests: operation(self.requests, other.requests),
            errors: operation(self.errors, other.errors),
            cut_short: operation(self.cut_short, other.cut_short),
            client_errors: operation(self.client_errors, other.client_errors),
            abandoned: operation(self.abandoned, other.abandoned),
            denied: operation(self.denied, other.denied),
            redirects: operation(self.redirects, other.redirects),
            sessions: operation(self.sessions, other.sessions),
            datagrams: operation(self.datagrams, other.datagrams),
            replied: operation(self.replied, other.replied),
            expired: operation(self.expired, other.expired),
            waiting: operation(self.waiting, other.waiting),
            streaming: operation(self.streaming, other.streaming),
            latency: self.latency.combine(other.latency, operation),
        }
    }
}

/// One node's traffic over a span of time, with the gauges at its end.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Interval {
    /// Its length.
    pub span_ms: u64,
    /// The flows that have traffic.
    pub flows: BTreeMap<Flow, Counts>,
}

impl Interval {
    /// Adds to the counts of a flow.
    pub fn count(&mut self, flow: &Flow, counts: &Counts) {
        if let Some(sum) = self.flows.get_mut(flow) {
            sum.add(counts);
        } else if self.flows.len() < FLOWS_MAX && *counts != Counts::default() {
            self.flows.insert(flow.clone(), *counts);
        }
    }

    /// Appends the interval that follows this one.
    pub(crate) fn extend(&mut self, next: &Self) {
        self.span_ms = self.span_ms.saturating_add(next.span_ms);
        for counts in self.flows.values_mut() {
            (counts.waiting, counts.streaming) = (0, 0);
        }
        for (flow, counts) in &next.flows {
            self.count(flow, counts);
        }
    }
}

pub(crate) fn is_zero(count: &u64) -> bool {
    *count == 0
}
