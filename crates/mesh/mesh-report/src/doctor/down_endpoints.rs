//! The endpoints of one cluster that are down, with the causes that any node has found.
//!
//! Most nodes know only from gossip that an endpoint is unhealthy. Its probers know why.

use std::collections::{BTreeMap, BTreeSet};

use super::facts::Facts;
use crate::cause::{Cause, CauseRow};
use crate::merge::SeenCauses;

/// The most endpoints that a finding names.
const NAMED_MAX: usize = 3;

/// The causes of each endpoint, by its address. Those with a known cause come first.
pub(super) struct DownEndpoints<'a>(Vec<(&'a str, Vec<CauseRow>)>);

impl<'a> DownEndpoints<'a> {
    /// Those of `clusters`, which are one Cluster or the ports of one Service.
    pub(super) fn of(clusters: &BTreeSet<String>, facts: &'a Facts) -> Self {
        let mut by_address: BTreeMap<&str, SeenCauses<'_>> = BTreeMap::new();
        for (node, symptoms) in facts.symptoms() {
            let listed = clusters
                .iter()
                .filter_map(|it| symptoms.down_endpoints.get(it));
            for endpoint in listed.flatten() {
                let seen = by_address.entry(&endpoint.address).or_default();
                seen.add(&node.name, endpoint);
            }
        }
        let mut all = Vec::from_iter(by_address.into_iter().map(|(at, seen)| (at, seen.rows())));
        all.sort_by_key(|(_, causes)| causes.is_empty());
        Self(all)
    }

    /// The most common cause of the first endpoint.
    pub(super) fn cause(&self) -> Option<Cause> {
        let (_, causes) = self.0.first()?;
        Some(causes.first()?.code)
    }

    /// The first few, each with its causes.
    pub(super) fn describe(&self) -> Option<String> {
        let named = self.0.iter().take(NAMED_MAX);
        let named = named.map(|(address, causes)| CauseRow::explain(address, causes));
        (!self.0.is_empty()).then(|| Vec::from_iter(named).join("; "))
    }
}
