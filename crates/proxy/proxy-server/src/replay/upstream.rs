//! What is known about a cluster without sending it a request.

use std::cell::RefCell;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use proxy_config::compiled::{
    Cluster, CompiledConfig, Endpoint, EndpointSource, Labels, Service, ServicePort, SplitTarget,
    SubsetFallback,
};

use super::refusal::refuses_connections;
use super::trace::{End, NodeState, Trace};
use crate::sample::shape::Payload;

/// A share of the traffic that succeeds today. A local reply has no cluster.
pub(super) struct Served {
    pub(super) cluster: Option<Arc<Cluster>>,
    pub(super) subset: Option<Labels>,
    pub(super) share: f64,
}

/// Results are cached by the addresses of the clusters, which may have thousands of endpoints.
pub(super) struct Upstreams<'a> {
    old: &'a CompiledConfig,
    new: &'a CompiledConfig,
    node: &'a dyn NodeState,
    has_endpoints: Cache<(*const Cluster, Option<Labels>), Option<bool>>,
    untested: Cache<[*const Cluster; 2], Option<&'static str>>,
    /// By the new cluster, and then those that have the traffic today.
    refusing: Cache<Vec<*const Cluster>, bool>,
}

type Cache<K, V> = RefCell<HashMap<K, V>>;

impl<'a> Upstreams<'a> {
    pub(super) fn new(
        old: &'a CompiledConfig,
        new: &'a CompiledConfig,
        node: &'a dyn NodeState,
    ) -> Self {
        Self {
            old,
            new,
            node,
            has_endpoints: Cache::default(),
            untested: Cache::default(),
            refusing: Cache::default(),
        }
    }

    /// Where the old config serves a shape. The shares add up to at most 1.
    pub(super) fn served(&self, old: &Trace<'_>) -> Vec<Served> {
        let whole = |cluster| {
            vec![Served {
                cluster,
                subset: None,
                share: 1.0,
            }]
        };
        match &old.end {
            _ if old.aborted.as_ref().is_some_and(|(share, _)| *share >= 1.0) => Vec::new(),
            End::Fail(_) | End::OtherProtocol | End::NotSent => Vec::new(),
            End::Respond(_) | End::File { .. } | End::Redirect { .. } => whole(None),
            End::Deliver(_, port) => whole(Some(port.local.clone())),
            End::Forward(split) => (split.shares())
                .filter(|(target, _)| self.has_endpoints(target) != Some(false))
                .map(|(target, weight)| Served {
                    cluster: Some(target.cluster.clone()),
                    subset: target.subset.clone(),
                    share: f64::from(weight) / f64::from(split.total),
                })
                .collect(),
        }
    }

    /// `None` if that depends on endpoints that this node has not discovered.
    pub(super) fn has_endpoints(&self, target: &SplitTarget) -> Option<bool> {
        let SplitTarget {
            cluster, subset, ..
        } = target;
        let has = |labels: &Labels| {
            let fits = |it: &Endpoint| labels.is_subset_of(&it.labels);
            Some(cluster.endpoints.iter().any(fits) || self.discovered(cluster)?.iter().any(fits))
        };
        let (any, mut cache) = (Labels::default(), self.has_endpoints.borrow_mut());
        *cache
            .entry((Arc::as_ptr(cluster), subset.clone()))
            .or_insert_with(|| {
                let fallback = match cluster.subsets.as_ref().map(|it| &it.fallback) {
                    Some(SubsetFallback::Any) => has(&any),
                    Some(SubsetFallback::Default(labels)) => has(labels),
                    Some(SubsetFallback::None) | None => Some(false),
                };
                proxy_filters::predict::any([has(subset.as_ref().unwrap_or(&any)), fallback])
            })
    }

    /// Why the new config cannot serve the traffic that it sends to `target`.
    pub(super) fn unserved(
        &self,
        target: &SplitTarget,
        served: &[Served],
        traces: [&Trace<'_>; 2],
    ) -> Option<&'static str> {
        if self.has_endpoints(target) == Some(false) {
            return Some("has no endpoints");
        }
        let (cluster, [old, new]) = (&target.cluster, traces);
        let today = served.iter().filter_map(|it| it.cluster.as_ref());
        // A connection would show the writer of the new route that another namespace has this traffic.
        if old.owner() != new.owner()
            || cluster.service.is_some()
            || matches!(new.shape.payload, Payload::Udp)
            || today.clone().any(|it| Arc::ptr_eq(it, cluster))
        {
            return None;
        }
        let key = [cluster].into_iter().chain(today.clone()).map(Arc::as_ptr);
        let mut cache = self.refusing.borrow_mut();
        let found = cache.entry(key.collect());
        let refuses = *found.or_insert_with(|| refuses_connections(cluster, today, self.node));
        refuses.then_some("refuses connections")
    }

    /// The endpoints that a running cluster has found with the same lookups.
    fn discovered(&self, cluster: &Arc<Cluster>) -> Option<Vec<Endpoint>> {
        if cluster.lookups.is_empty() {
            return Some(Vec::new());
        }
        let mut known = self
            .old
            .clusters
            .get(&cluster.name)
            .into_iter()
            .chain(self.old.clusters.values());
        let old = known.find(|it| {
            (&it.lookups, &it.port) == (&cluster.lookups, &cluster.port)
                && it.service.is_some() == cluster.service.is_some()
        })?;
        let mut found = self.node.cluster(&old.key)?.endpoints.to_vec();
        found.retain(|it| it.source != EndpointSource::Config);
        if let Some(service) = cluster
            .service
            .as_ref()
            .filter(|_| !Arc::ptr_eq(old, cluster))
        {
            let before = &self.old.services.get(&service.name)?.instances;
            let after = &self.new.services.get(&service.name)?.instances;
            if after.is_empty() {
                let is_static = |address: &_| before.iter().any(|it| it.address == *address);
                found.retain(|it| {
                    it.instance
                        .as_ref()
                        .is_none_or(|it| !is_static(&it.address))
                });
            } else if before != after {
                return None;
            }
        }
        Some(found)
    }

    /// What is new about a target, compared with the cluster of its name, or else with those that
    /// serve the traffic today.
    pub(super) fn untested(&self, target: &SplitTarget, served: &[Served]) -> Option<&'static str> {
        let new = &target.cluster;
        let mut cache = self.untested.borrow_mut();
        let mut since = |old: &Arc<Cluster>| {
            *cache
                .entry([old, new].map(Arc::as_ptr))
                .or_insert_with(|| untested_since(old, new))
        };
        match self.old.clusters.get(&new.name) {
            Some(old) => since(old),
            None => {
                let clusters = served.iter().filter_map(|it| it.cluster.as_ref());
                clusters.map(since).min().unwrap_or(Some("new endpoints"))
            }
        }
    }
}

fn untested_since(old: &Cluster, new: &Cluster) -> Option<&'static str> {
    let known: HashSet<_> = old.endpoints.iter().map(|it| it.address).collect();
    let is_known = |origin| {
        old.lookups
            .iter()
            .any(|it| (&it.origin, it.family) == origin)
    };
    let has_new_endpoints = new.endpoints.iter().any(|it| !known.contains(&it.address))
        || new
            .lookups
            .iter()
            .any(|it| !is_known((&it.origin, it.family)));
    first([
        (has_new_endpoints, "new endpoints"),
        (
            new.endpoints.len() < old.endpoints.len() || new.lookups.len() < old.lookups.len(),
            "fewer endpoints",
        ),
        (new.port != old.port, "another target port"),
        (new.tls != old.tls, "other TLS settings"),
        (
            new.http != old.http || new.proxy_protocol != old.proxy_protocol,
            "another protocol",
        ),
        (
            new.probe.is_some() && new.probe != old.probe,
            "another probe",
        ),
        (
            new.headers.request != old.headers.request,
            "other request headers",
        ),
        (
            new.connect_timeout < old.connect_timeout,
            "a shorter timeout",
        ),
        (
            new.limits != old.limits
                || new.tunnels != old.tunnels
                || new.http_options != old.http_options,
            "other limits",
        ),
    ])
}

/// What is new about the delivery of calls to a Service's instances.
pub(super) fn untested_service(old: &Service, new: &Service) -> Option<&'static str> {
    let has_other_instances =
        new.instances != old.instances || new.nodes != old.nodes || new.user != old.user;
    first([
        (has_other_instances, "other instances"),
        (
            (&new.probe, new.probe_mode) != (&old.probe, old.probe_mode),
            "another probe",
        ),
        (
            new.probed_port().selector != old.probed_port().selector,
            "another probe",
        ),
        (new.egress != old.egress, "another egress list"),
    ])
}

/// The same for one of its ports.
pub(super) fn untested_port(old: &ServicePort, new: &ServicePort) -> Option<&'static str> {
    first([
        (new.protocol != old.protocol, "another protocol"),
        (new.selector != old.selector, "another target port"),
    ])
}

/// The first text whose condition holds.
pub(super) fn first<const N: usize>(cases: [(bool, &'static str); N]) -> Option<&'static str> {
    cases
        .into_iter()
        .find_map(|(holds, text)| holds.then_some(text))
}

/// The resource that a cluster comes from.
pub(super) fn resource(cluster: &Cluster, subset: Option<&Labels>) -> String {
    let subset = subset.map(|it| format!(" [{it}]")).unwrap_or_default();
    match &cluster.service {
        Some(service) => format!("Service/{}{subset}", service.name),
        None => format!("Cluster/{}{subset}", cluster.name),
    }
}
