//! The endpoints of one cluster that are down, with the causes that any node has found.
//!
//! Most nodes know only from gossip that an endpoint is unhealthy. Its probers know why.

use std::collections::{BTreeMap, BTreeSet};

use super::facts::Facts;
use crate::cause::{Cause, CauseRow};
use crate::merge::SeenCauses;

/// The most endpoints that a finding names.
const NAMED_MAX: usize = 3;

const PROBE_STATUS_REMEDY: &str =
    "the probe gets this status: check the path in `probe`, and the application's log";

/// The causes of each endpoint, by its address. Those with a known cause come first.
pub(super) struct DownEndpoints<'a>(Vec<(&'a str, SeenCauses<'a>)>);

impl<'a> DownEndpoints<'a> {
    /// Those of `clusters`, which are one Cluster or the ports of one Service.
    pub(super) fn of(clusters: &BTreeSet<String>, facts: &'a Facts) -> Self {
        let mut by_address: BTreeMap<&'a str, SeenCauses<'a>> = BTreeMap::new();
        for (node, symptoms) in facts.symptoms() {
            let listed = clusters
                .iter()
                .filter_map(|it| symptoms.down_endpoints.get(it));
            for endpoint in listed.flatten() {
                let seen = by_address.entry(&endpoint.address).or_default();
                seen.add(&node.name, endpoint);
            }
        }
        let mut all = Vec::from_iter(by_address);
        all.sort_by_cached_key(|(_, causes)| causes.rows().is_empty());
        Self(all)
    }

    /// The most common cause of the first endpoint.
    pub(super) fn cause(&self) -> Option<Cause> {
        let (_, causes) = self.0.first()?;
        Some(causes.rows().first()?.code)
    }

    /// Whether that cause is the result of a probe.
    pub(super) fn is_probed(&self) -> bool {
        (self.0.first()).is_some_and(|(_, causes)| causes.has_probes())
    }

    /// The remedy for that `cause`. A status alone would not show that only the probe may get it.
    pub(super) fn remedy(&self, cause: Cause) -> &'static str {
        match cause {
            Cause::Status(_) if self.is_probed() => PROBE_STATUS_REMEDY,
            _ => cause.remedy(),
        }
    }

    /// The first few, each with its causes.
    pub(super) fn describe(&self) -> Option<String> {
        let named = self.0.iter().take(NAMED_MAX);
        let named = named.map(|(address, causes)| CauseRow::explain(address, &causes.rows()));
        (!self.0.is_empty()).then(|| Vec::from_iter(named).join("; "))
    }
}
