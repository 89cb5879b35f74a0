//! The checks of changed clusters and service instances.
//!
//! Only endpoints that the new config sends traffic to are dialed, so never a removed one.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use mesh_health::{Health, HealthView};
use mesh_report::report::CheckFinding;
use proxy_config::compiled::{
    Cluster, CompiledConfig, DiscoveryTarget, DnsFamily, Endpoint, HealthCheck, Labels, ProbeMode,
    Service, TargetNode,
};

use super::check::{Check, Choice, Dial, Expected, Selection, Test};
use super::selection;
use super::uses::{Novelty, Usage, usages};

/// An entry of a cluster's `endpoints`, or its `service`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Source<'a> {
    Static(SocketAddr),
    Lookup(&'a DiscoveryTarget),
}

/// What decides which traffic a source gets.
#[derive(PartialEq)]
struct Placement<'a> {
    labels: &'a Labels,
    priority: u32,
    family: Option<DnsFamily>,
}

/// A cluster that the node uses, and its earlier version.
struct Used<'a> {
    old: Option<&'a Arc<Cluster>>,
    new: &'a Arc<Cluster>,
    usage: &'a Usage,
}

pub(super) fn checks(before: &CompiledConfig, after: &CompiledConfig) -> Vec<Check> {
    // The endpoints of a renamed cluster are not new.
    let changes = after.clusters.changed_since(&before.clusters);
    let removed = changes.filter_map(|it| it.before.filter(|_| it.after.is_none()));
    let orphans: BTreeMap<_, _> = removed
        .flat_map(|old| sources(old).into_keys().map(move |it| (it, old)))
        .collect();
    let mut checks = Vec::new();
    for (name, usage) in &usages(before, after) {
        let Some(new) = after.clusters.get(name) else {
            continue;
        };
        let used = Used {
            old: before.clusters.get(name),
            new,
            usage,
        };
        let mut own = Vec::new();
        if used.is_recompiled() && new.service.is_none() {
            own = used.source_checks(&orphans);
        }
        // An endpoint that accepts connections may still be kept from traffic.
        let is_covered = !new.fails_closed()
            && own.len() == new.endpoints.len() + new.lookups.len()
            && own.iter().all(|it| matches!(it.expected, Expected::ToPass));
        let subsets = usage
            .subsets
            .iter()
            .filter(|(subset, _)| subset.is_some() || !is_covered);
        own.extend(
            subsets.filter_map(|(subset, novelty)| used.subset_check(subset.as_ref(), *novelty)),
        );
        if let Some(old) = used.old.filter(|_| !usage.subsets.is_empty()) {
            own.extend(probe_check(
                new,
                new,
                old.probe.as_ref(),
                new.probe.as_ref(),
            ));
        }
        if !own.is_empty() {
            own.extend(used.limit());
        }
        checks.extend(own);
        if used.is_recompiled() && !usage.subsets.is_empty() {
            let renamed = || sources(new).keys().find_map(|it| orphans.get(it).copied());
            checks.extend(used.old.or_else(renamed).and_then(|old| {
                let selection = Selection {
                    old: Arc::clone(old),
                    new: Arc::clone(new),
                    subsets: usage.subsets.keys().cloned().collect(),
                    passed_elsewhere: false,
                };
                selection_check(new, selection)
            }));
        }
    }
    checks
}

impl Used<'_> {
    fn is_recompiled(&self) -> bool {
        self.old.is_none_or(|old| !Arc::ptr_eq(old, self.new))
    }

    /// Each new source must work, and each kept one must survive new connection settings.
    fn source_checks(&self, orphans: &BTreeMap<Source<'_>, &Arc<Cluster>>) -> Vec<Check> {
        let (new, kept) = (self.new, self.old.map(|it| sources(it)).unwrap_or_default());
        let listed = new.endpoints.iter().map(|it| {
            (
                Source::Static(it.address),
                format!("endpoint {}", it.label()),
                Choice::Listed(vec![it.clone()]),
            )
        });
        let discovered = new.lookups.iter().map(|it| {
            let part = match &it.origin {
                DiscoveryTarget::Name(name) => format!("endpoint {name}"),
                _ => "the registered endpoints".to_owned(),
            };
            (
                Source::Lookup(&it.origin),
                part,
                Choice::Discovered(it.origin.clone()),
            )
        });
        let mut checks = Vec::new();
        for (source, part, choice) in listed.chain(discovered) {
            let earlier = self
                .old
                .filter(|_| kept.contains_key(&source))
                .or_else(|| orphans.get(&source).copied());
            let expected = match (earlier, source) {
                (Some(old), _)
                    if (&old.tls, old.proxy_protocol) == (&new.tls, new.proxy_protocol) =>
                {
                    continue;
                }
                _ if self.usage.subsets.is_empty() => Expected::Nothing,
                (Some(old), _) => Expected::AsBefore(Box::new(self.test(choice.clone(), old))),
                // Config often precedes the first registration.
                (None, Source::Lookup(DiscoveryTarget::Service(_))) => Expected::Nothing,
                (None, _) => Expected::ToPass,
            };
            checks.push(Check {
                subject: subject(new, Some(&part)),
                test: self.test(choice, new),
                expected,
            });
        }
        checks
    }

    /// A subset that gains traffic or loses endpoints must have one that works.
    fn subset_check(&self, subset: Option<&Labels>, novelty: Novelty) -> Option<Check> {
        if novelty == Novelty::Unchanged && !self.is_recompiled() {
            return None;
        }
        let is_required = novelty == Novelty::Redirected
            || self
                .old
                .is_some_and(|old| self.new.fails_closed() && old.probe != self.new.probe)
            || self
                .old
                .is_some_and(|old| loses_endpoints(old, self.new, subset));
        Some(Check {
            subject: subject(self.new, subset.map(|it| format!("subset {it}")).as_deref()),
            test: self.test(Choice::Balanced(subset.cloned()), self.new),
            expected: Expected::to_pass_if(is_required),
        })
    }

    /// An instance of a Service is probed by its own node, and UDP has no connection to accept.
    fn test(&self, choice: Choice, settings: &Arc<Cluster>) -> Test {
        let (cluster, settings) = (Arc::clone(self.new), Arc::clone(settings));
        match self.usage.has_connections && cluster.service.is_none() {
            true => Test::Connects(Dial {
                probe: None,
                cluster,
                choice,
                settings,
            }),
            false => Test::Exists(cluster, choice),
        }
    }

    /// What a connection cannot show.
    fn limit(&self) -> Option<Check> {
        let (old, new) = (self.old.unwrap_or(self.new), self.new);
        let reason = if !self.usage.has_connections {
            "only a datagram can show that a UDP endpoint responds"
        } else if (old.http, old.proxy_protocol) != (new.http, new.proxy_protocol)
            || (old.tls.is_some() && new.tls.is_none())
        {
            "only a request can show that its endpoints support the new protocol"
        } else if new.tls.as_ref().is_some_and(|it| it.auto_sni) {
            "with `auto_sni`, the handshake depends on the request"
        } else {
            return None;
        };
        Some(Check {
            subject: subject(new, None),
            test: Test::Impossible(reason.to_owned()),
            expected: Expected::Nothing,
        })
    }
}

/// A changed health check must pass somewhere. Its own verdict may come only after the roll-out.
fn probe_check(
    named: &Cluster,
    probed: &Arc<Cluster>,
    old: Option<&HealthCheck>,
    new: Option<&HealthCheck>,
) -> Option<Check> {
    let test = |probe: Option<&HealthCheck>| {
        Test::Connects(Dial {
            probe: probe.cloned().map(Box::new),
            cluster: Arc::clone(probed),
            choice: Choice::All,
            settings: Arc::clone(probed),
        })
    };
    (new.is_some() && new != old).then(|| Check {
        subject: subject(named, Some("the probe")),
        test: test(new),
        expected: Expected::AsBefore(Box::new(test(old))),
    })
}

fn selection_check(named: &Cluster, selection: Selection) -> Option<Check> {
    selection::differs(&selection.old, &selection.new).then(|| Check {
        subject: subject(named, Some("the health settings")),
        test: Test::Selects(selection),
        expected: Expected::ToPass,
    })
}

/// Compares what the probes of changed Services select among the instances on this node.
pub(super) fn instance_selections(
    before: &CompiledConfig,
    after: &CompiledConfig,
    earlier_health: &HealthView,
) -> Vec<Check> {
    let probed = |service: &Service| {
        Arc::new(Cluster {
            probe: (service.probe_mode != ProbeMode::Passive).then(|| service.probe.clone()),
            panic_threshold: 0,
            ..Cluster::clone(&service.probed_port().local)
        })
    };
    let changes = after.services.changed_since(&before.services);
    let checks = changes.filter_map(|change| {
        // Without a probe, only an instance that is down was excluded.
        let old = change
            .before
            .filter(|it| it.probe_mode == ProbeMode::Active)?;
        let (new, health) = (
            change.after?,
            earlier_health.clusters.get(&old.outbound.key),
        );
        let selection = Selection {
            old: probed(old),
            new: probed(new),
            subsets: vec![None],
            passed_elsewhere: health
                .is_some_and(|all| all.values().any(|it| *it == Health::Healthy)),
        };
        selection_check(&new.outbound, selection)
    });
    checks.collect()
}

fn sources(cluster: &Cluster) -> BTreeMap<Source<'_>, Placement<'_>> {
    let placement = |labels, priority, family| Placement {
        labels,
        priority,
        family,
    };
    let listed = cluster.endpoints.iter().map(|it| {
        (
            Source::Static(it.address),
            placement(&it.labels, it.priority, None),
        )
    });
    let discovered = cluster.lookups.iter().map(|it| {
        (
            Source::Lookup(&it.origin),
            placement(&it.labels, it.priority, Some(it.family)),
        )
    });
    listed.chain(discovered).collect()
}

/// Whether an endpoint that served the subset may no longer get its traffic.
fn loses_endpoints(old: &Cluster, new: &Cluster, subset: Option<&Labels>) -> bool {
    let (before, after) = (sources(old), sources(new));
    let is_member = |source: &Source<'_>, it: &Placement<'_>| {
        matches!(source, Source::Lookup(DiscoveryTarget::Service(_)))
            || subset.is_none_or(|subset| subset.is_subset_of(it.labels))
    };
    let mut members = before.iter().filter(|(source, it)| is_member(source, it));
    old.subsets != new.subsets
        || old.port != new.port
        || members.any(|(source, it)| after.get(source) != Some(it))
}

/// The checks of the instances that changed Services have, or had, on this node.
pub(super) fn instance_checks(
    before: &CompiledConfig,
    after: &CompiledConfig,
    node: &TargetNode,
) -> Vec<Check> {
    let local = |service: &Arc<Service>| -> Vec<Endpoint> {
        let instances = service.static_instances_on(&node.node, &node.labels);
        instances
            .filter_map(|it| Endpoint::local_instance(&Arc::default(), &it.address))
            .collect()
    };
    let mut checks = Vec::new();
    for change in after.services.changed_since(&before.services) {
        let Some(new) = change.after else {
            continue;
        };
        if let Some(old) = change
            .before
            .filter(|_| new.probe_mode != ProbeMode::Passive)
        {
            checks.extend(probe_check(
                &new.outbound,
                &new.probed_port().local,
                Some(&old.probe),
                Some(&new.probe),
            ));
        }
        let (had, has) = (change.before.map(local).unwrap_or_default(), local(new));
        let mut add = |part: &str, test, is_required| {
            checks.push(Check {
                subject: subject(&new.outbound, Some(part)),
                test,
                expected: Expected::to_pass_if(is_required),
            })
        };
        let dial = |endpoints| {
            Test::Connects(Dial {
                probe: None,
                cluster: Arc::clone(&new.local),
                choice: Choice::Listed(endpoints),
                settings: Arc::clone(&new.local),
            })
        };
        // A new Service has no calls to break, and its instances may start later.
        for added in has.iter().filter(|it| !had.contains(it)) {
            add(
                &format!("instance {}", added.label()),
                dial(vec![added.clone()]),
                change.before.is_some(),
            );
        }
        let Some(old) = change
            .before
            .filter(|_| had.iter().any(|it| !has.contains(it)))
        else {
            continue;
        };
        // Other nodes may not run the change yet, so their new instances cannot be required.
        let has_moved =
            new.nodes != old.nodes || new.instances.iter().any(|it| !old.instances.contains(it));
        let removed = old
            .instances
            .iter()
            .filter(|it| new.instances.iter().all(|kept| kept.address != it.address));
        let others = Choice::InstancesExcept(removed.map(|it| it.address.clone()).collect());
        if has.iter().all(|it| had.contains(it)) {
            add(
                "the remaining instances",
                Test::Exists(Arc::clone(&new.outbound), others),
                !has_moved,
            );
        }
    }
    checks
}

fn subject(cluster: &Cluster, part: Option<&str>) -> CheckFinding {
    let whole = match &cluster.service {
        Some(service) => format!("Service/{}", service.name),
        None => format!("Cluster/{}", cluster.name),
    };
    let message = match part {
        Some(part) => format!("{part} of {whole}"),
        None => whole,
    };
    CheckFinding {
        listener: None,
        cluster: Some(cluster.key.to_string()),
        message,
    }
}
