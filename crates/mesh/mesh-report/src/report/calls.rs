//! Calls between services, as the node that received them counted them.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::traffic::{Traffic, is_default};

/// The calls from one caller to one service. All of them arrived over mutual TLS.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CallTraffic {
    /// The calling service as `name` or `namespace/name`, or `edge`.
    pub caller: Arc<str>,
    /// The called service, in the same form.
    pub service: Arc<str>,
    /// Requests and TCP connections. Denied ones count as client errors.
    pub traffic: Traffic,
    /// The calls that were denied, or ended because their permission was revoked.
    #[serde(skip_serializing_if = "is_default")]
    pub denied: u64,
    /// The reason for a recent denial, such as the deciding rule.
    #[serde(skip_serializing_if = "is_default")]
    pub denied_by: Option<String>,
    /// The calls that only a dry run would have denied.
    #[serde(skip_serializing_if = "is_default")]
    pub would_deny: u64,
    /// The reason for a recent one of those.
    #[serde(skip_serializing_if = "is_default")]
    pub would_deny_by: Option<String>,
}

/// A kind of call that was allowed since the process started.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct ObservedCall {
    /// As in [`CallTraffic`].
    pub caller: Arc<str>,
    /// As in [`CallTraffic`].
    pub service: Arc<str>,
    /// `None` stands for any method: the call was TCP, or the caller made too many kinds of call.
    pub method: Option<String>,
    /// The first segment of the normalized path, such as `/v1`. `/` is the root path alone, and
    /// `None` stands for any path.
    pub path_prefix: Option<String>,
    /// The number of such calls.
    pub count: u64,
}

impl CallTraffic {
    pub(super) fn key(&self) -> (&str, &str) {
        (&self.caller, &self.service)
    }

    /// Adds the counts of `other` to this.
    pub fn add(&mut self, other: &Self) {
        self.traffic.add(&other.traffic);
        self.denied = self.denied.saturating_add(other.denied);
        self.would_deny = self.would_deny.saturating_add(other.would_deny);
        self.denied_by = self.denied_by.take().or_else(|| other.denied_by.clone());
        self.would_deny_by = (self.would_deny_by.take()).or_else(|| other.would_deny_by.clone());
    }

    /// What was counted after `earlier`, or `None` if nothing was.
    pub(super) fn since(&self, earlier: Option<&Self>) -> Option<Self> {
        let mut new = self.clone();
        if let Some(earlier) = earlier.filter(|it| it.traffic.requests <= self.traffic.requests) {
            new.traffic = self.traffic.since(&earlier.traffic);
            new.denied = self.denied.saturating_sub(earlier.denied);
            new.would_deny = self.would_deny.saturating_sub(earlier.would_deny);
        }
        new.denied_by.take_if(|_| new.denied == 0);
        new.would_deny_by.take_if(|_| new.would_deny == 0);
        (!new.traffic.is_empty() || new.denied > 0 || new.would_deny > 0).then_some(new)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::{Counters, Flow, Recorder, SERVICE_PORT};

    fn reading(pairs: &[(&str, u64, u64)]) -> Counters {
        let call = |&(caller, requests, denied): &(&str, u64, u64)| CallTraffic {
            caller: caller.into(),
            service: "api".into(),
            traffic: Traffic {
                requests,
                ..Traffic::default()
            },
            denied,
            would_deny: denied * 2,
            ..CallTraffic::default()
        };
        Counters {
            calls: pairs.iter().map(call).collect(),
            ..Counters::default()
        }
    }

    #[test]
    fn a_call_counts_once_in_the_first_hops() {
        let mut counters = Counters::default();
        for (listener, requests) in [("edge", 1), ("_service-calls", 5), (SERVICE_PORT, 6)] {
            let mut flow = Flow::default();
            flow.key.listener = listener.into();
            flow.traffic.requests = requests;
            counters.total.add(&flow.traffic);
            counters.flows.push(flow);
        }
        assert_eq!(counters.first_hops().requests, 6);
        let mut recorder = Recorder::default();
        recorder.record(0, counters);
        assert_eq!(recorder.timeline()[0].traffic.requests, 6);
    }

    #[test]
    fn calls_are_subtracted_and_summed_by_caller_and_service() {
        let earlier = reading(&[("idle", 3, 0), ("restarted", 9, 9), ("web", 5, 1)]);
        let now = reading(&[("idle", 3, 0), ("restarted", 2, 1), ("web", 8, 3)]);
        let difference = now.since(&earlier);
        assert_eq!(difference, reading(&[("restarted", 2, 1), ("web", 3, 2)]));

        let sum = Counters::sum([&difference, &reading(&[("web", 1, 1)])]);
        assert_eq!(sum, reading(&[("restarted", 2, 1), ("web", 4, 3)]));
    }
}
