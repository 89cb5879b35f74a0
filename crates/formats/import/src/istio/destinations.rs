//! Turns the destinations of routes into Services and Clusters, with the subsets and policies of
//! DestinationRules and the endpoints of ServiceEntries.

use std::cell::Cell;
use std::collections::{BTreeMap, HashSet};
use std::rc::Rc;

use proxy_config::normalize_host;
use proxy_syntax::Location;
use serde_json::{Value, json};

use super::host::{check_export, resolve};
use super::service_entry::ServiceEntry;
use super::traffic_policy::{Policy, all_sections, originates_tls};
use super::{protocols, service_policy};
use crate::field::Field;
use crate::finding::Impact::{Behavior, Routing, Security};
use crate::kubernetes::builder::{Builder, Host, Upstream};
use crate::kubernetes::hosts::{covers, specificity};
use crate::kubernetes::object::{Id, Object};
use crate::kubernetes::read::{Labels, compact, labels, number, port, required, selects, text};
use crate::kubernetes::route::{REFUSES, Target};
use crate::kubernetes::service::Protocol;
use crate::output::Output;

#[derive(Debug)]
struct DestinationRule<'a> {
    spec: Field<'a>,
    namespace: String,
    host: Host,
    /// The host's full name, which may be a wildcard.
    pattern: String,
    policy: Option<Field<'a>>,
    subsets: BTreeMap<&'a str, Subset<'a>>,
}

#[derive(Debug)]
struct Subset<'a> {
    field: Field<'a>,
    is_used: Cell<bool>,
    labels: Labels,
    policy: Option<Field<'a>>,
}

/// The `route` of a rule.
#[derive(Debug, Default)]
pub(super) struct Split {
    pub(super) targets: Vec<Target>,
    /// The `hash` that the policy of a target asks for.
    pub(super) hash: Option<Value>,
}

#[derive(Debug)]
pub(super) struct Destinations<'a> {
    pub(super) builder: Builder<'a>,
    rules: Vec<DestinationRule<'a>>,
    entries: Vec<Rc<ServiceEntry<'a>>>,
    /// The sections of traffic policies that a Service or a Cluster took.
    applied: HashSet<(Location, String)>,
}

impl<'a> Destinations<'a> {
    pub(super) fn read(
        rules: &[&Object<'a>],
        entries: &[&Object<'a>],
        builder: Builder<'a>,
    ) -> Self {
        let read_rule = |object: &&Object<'a>| {
            let spec = required(object.field, "spec", object.spec(&[]))?;
            let host = required(spec, "host", text(spec, "host"))?;
            check_export(spec, Behavior);
            spec.drop_all(&[(
                "workload_selector",
                Routing,
                "the rule applies to all callers, not only to these",
            )]);
            let read_subset = |field: Field<'a>| {
                let subset = Subset {
                    field,
                    is_used: Cell::new(false),
                    labels: labels(field, "labels"),
                    policy: field.get("traffic_policy"),
                };
                Some((required(field, "name", text(field, "name"))?, subset))
            };
            let host = resolve(host, &object.id.namespace, builder.inventory);
            Some(DestinationRule {
                spec,
                namespace: object.id.namespace.clone(),
                pattern: host.dns_name(),
                host,
                policy: spec.get("traffic_policy"),
                subsets: spec
                    .list("subsets")
                    .into_iter()
                    .filter_map(read_subset)
                    .collect(),
            })
        };
        Self {
            rules: rules.iter().filter_map(read_rule).collect(),
            entries: entries
                .iter()
                .filter_map(|it| ServiceEntry::read(it))
                .map(Rc::new)
                .collect(),
            builder,
            applied: HashSet::new(),
        }
    }

    /// The weighted destinations of a rule in `namespace`, or `None` if one cannot be converted.
    pub(super) fn split(
        &mut self,
        routes: &[Field<'a>],
        namespace: &str,
        protocol: Protocol,
    ) -> Option<Split> {
        let (mut split, mut is_complete) = (Split::default(), true);
        for route in routes {
            let weight = number(*route, "weight").unwrap_or(0);
            let destination = required(*route, "destination", route.get("destination"))?;
            let Some((mut target, hash)) = self.target(destination, namespace, protocol) else {
                is_complete &= weight == 0 && routes.len() > 1;
                continue;
            };
            target.weight = if routes.len() == 1 { 1 } else { weight };
            split.targets.push(target);
            split.hash = split.hash.or(hash);
        }
        if is_complete && split.targets.iter().all(|target| target.weight == 0) {
            routes
                .first()?
                .invalid("no destination has a weight", "give one a weight above 0");
        }
        is_complete.then_some(split)
    }

    /// One destination, and the `hash` that routes to it need.
    pub(super) fn target(
        &mut self,
        field: Field<'a>,
        namespace: &str,
        protocol: Protocol,
    ) -> Option<(Target, Option<Value>)> {
        let host = required(field, "host", text(field, "host"))?;
        let mut upstream = Upstream {
            host: resolve(host, namespace, self.builder.inventory),
            port: port(field, "port.number"),
            subset: text(field, "subset").map(str::to_owned),
            is_http2: false,
        };
        let id = match &upstream.host {
            Host::Service(id) if !self.needs_cluster(&upstream) => id.clone(),
            _ => {
                let id = self.cluster(field, namespace, upstream.clone())?;
                return Some((Target::cluster(id), self.policy(&upstream).hash()));
            }
        };
        let subset = self.subset_labels(field, &upstream);
        upstream.subset = None;
        let follows_port = upstream.port.is_none();
        if follows_port {
            upstream.port = protocols::first_port_for(protocol, &id, self.builder.inventory);
        }
        let policy = self.policy(&upstream);
        let declared = self
            .builder
            .inventory
            .port(&id, upstream.port)
            .and_then(Protocol::of_port);
        let is_http2 = declared == Some(Protocol::Http2) || policy.upgrades_to_http2();
        let protocol = match protocol {
            Protocol::Http if is_http2 => Protocol::Http2,
            other => other,
        };
        let service = self.builder.service(field, &id);
        service.subset_keys.insert(subset.keys().cloned().collect());
        let target = Target {
            subset,
            follows_port,
            ..service.route_to(field, upstream.port, protocol)?
        };
        Some((target, policy.hash()))
    }

    /// Whether a Kubernetes Service's endpoints are not instances that Skein's nodes run.
    fn needs_cluster(&mut self, upstream: &Upstream) -> bool {
        let Host::Service(id) = &upstream.host else {
            return true;
        };
        let whole = Upstream {
            subset: None,
            ..upstream.clone()
        };
        let declared = self.builder.inventory.services.get(id);
        declared.is_some_and(|service| service.external_name.is_some())
            || !self
                .builder
                .inventory
                .fixed_addresses(id, upstream.port)
                .is_empty()
            || !self.builder.given_endpoints(&whole).is_empty()
            || self.entry(upstream).is_some()
            || self.policy(upstream).originates_tls()
    }

    /// The rules for a host: those of the most specific pattern, oldest first.
    fn rules_for(&self, host: &Host) -> Vec<&DestinationRule<'a>> {
        let name = host.dns_name();
        let patterns = self.rules.iter().map(|rule| &rule.pattern);
        let best = patterns
            .filter(|it| covers(it, &name))
            .max_by_key(|it| specificity(it));
        self.rules
            .iter()
            .filter(|rule| Some(&rule.pattern) == best)
            .collect()
    }

    fn subset(&self, upstream: &Upstream) -> Option<&Subset<'a>> {
        let name = upstream.subset.as_deref()?;
        self.rules_for(&upstream.host)
            .into_iter()
            .find_map(|rule| rule.subsets.get(name))
    }

    fn subset_labels(&self, origin: Field<'_>, upstream: &Upstream) -> Labels {
        match (self.subset(upstream), &upstream.subset) {
            (Some(subset), _) => {
                subset.is_used.set(true);
                subset.labels.clone()
            }
            (None, None) => Labels::new(),
            (None, Some(name)) => {
                let text = format!(
                    "no DestinationRule in the input defines the subset `{name}`, so it selects \
                     the instances with the label version={name}"
                );
                origin.differs(Behavior, &text);
                Labels::from([("version".into(), name.clone())])
            }
        }
    }

    pub(super) fn policy(&self, upstream: &Upstream) -> Policy<'a> {
        let port = upstream.port.or_else(|| match &upstream.host {
            Host::Service(id) => Some(self.builder.inventory.port(id, None)?.number),
            Host::External(_) => None,
        });
        let rules = self.rules_for(&upstream.host);
        let mut policy = Policy::default();
        policy.namespace = rules
            .first()
            .map(|rule| rule.namespace.clone())
            .unwrap_or_default();
        let general = rules.iter().find_map(|rule| rule.policy);
        let specific = self.subset(upstream).and_then(|subset| subset.policy);
        for field in general.into_iter().chain(specific) {
            policy.apply(field, port);
        }
        policy
    }

    /// The policy for a port of a Kubernetes Service.
    pub(super) fn port_policy(&self, id: &Id, port: Option<u16>) -> Policy<'a> {
        let host = Host::Service(id.clone());
        self.policy(&Upstream {
            host,
            port,
            subset: None,
            is_http2: false,
        })
    }

    fn mark_applied(&mut self, policy: &Policy<'_>) {
        let sections = policy.sections();
        self.applied
            .extend(sections.map(|it| (it.location().clone(), it.path())));
    }

    fn entry(&self, upstream: &Upstream) -> Option<Rc<ServiceEntry<'a>>> {
        let name = upstream.host.dns_name();
        let fitting = self
            .entries
            .iter()
            .filter(|entry| entry.port(upstream.port).is_some());
        let hosts = fitting.flat_map(|entry| entry.hosts.iter().map(move |host| (host, entry)));
        let matching = hosts.filter(|(host, _)| covers(host, &name));
        // The last of equals wins, and the oldest must.
        let (_, entry) = matching.rev().max_by_key(|(host, _)| specificity(host))?;
        Some(entry.clone())
    }

    /// The Cluster for a port and subset of a host. Like Istio, this makes one for each subset.
    fn cluster(
        &mut self,
        origin: Field<'a>,
        namespace: &str,
        mut upstream: Upstream,
    ) -> Option<Id> {
        let entry = self.entry(&upstream);
        let entry_port = entry.as_ref().and_then(|entry| entry.port(upstream.port));
        upstream.port = upstream.port.or_else(|| entry_port.map(|port| port.number));
        if let Some(id) = self.builder.cluster(&upstream) {
            return Some(id);
        }
        let endpoints = self.endpoints(origin, &upstream, entry.as_deref())?;
        let (namespace, declared) = match (&upstream.host, &entry) {
            (_, Some(entry)) => (&*entry.namespace, entry_port.and_then(|port| port.protocol)),
            (Host::Service(id), None) => {
                let port = self.builder.inventory.port(id, upstream.port);
                (&*id.namespace, port.and_then(Protocol::of_port))
            }
            (Host::External(_), None) => (namespace, None),
        };
        let policy = self.policy(&upstream);
        self.mark_applied(&policy);
        let is_http2 = declared == Some(Protocol::Http2) || policy.upgrades_to_http2();
        let mut fields =
            compact(json!({ "endpoints": endpoints, "http": is_http2.then_some("h2") }));
        fields.extend(policy.cluster_settings(namespace, &mut self.builder));
        if let Some(Value::Object(tls)) = fields.get_mut("tls") {
            // Without this, Skein would expect the name or address of the endpoint.
            let name = upstream.host.dns_name();
            let is_own = |endpoint: &Value| {
                let host = endpoint.as_str().and_then(|it| normalize_host(it).ok());
                host.is_some() && host == normalize_host(&name).ok()
            };
            if !name.contains('*') && !endpoints.iter().all(is_own) {
                tls.entry("sni").or_insert_with(|| json!(name));
            }
            if let Some(entry) = entry.as_ref().filter(|it| !it.subject_alt_names.is_empty()) {
                tls.entry("subject_alt_names")
                    .or_insert_with(|| json!(entry.subject_alt_names));
            }
        }
        Some(
            self.builder
                .add_cluster(origin, namespace, upstream.clone(), fields),
        )
    }

    fn endpoints(
        &mut self,
        origin: Field<'a>,
        upstream: &Upstream,
        entry: Option<&ServiceEntry<'a>>,
    ) -> Option<Vec<Value>> {
        let given = self.builder.given_endpoints(upstream);
        if !given.is_empty() {
            self.subset(upstream)
                .inspect(|subset| subset.is_used.set(true));
            return Some(given.into_iter().map(Value::from).collect());
        }
        let labels = self.subset_labels(origin, upstream);
        let port = entry.and_then(|entry| entry.port(upstream.port));
        let endpoints = match entry.filter(|entry| entry.has_endpoints()).zip(port) {
            Some((entry, port)) => entry.endpoints(port, &labels),
            None if labels.is_empty() => {
                let target = Upstream {
                    port: port.map(|port| port.target).or(upstream.port),
                    ..upstream.clone()
                };
                let endpoints = self.builder.endpoints(origin, &target)?;
                endpoints.into_iter().map(Value::from).collect()
            }
            None => Vec::new(),
        };
        if endpoints.is_empty() {
            let text = format!(
                "no endpoint is known for this subset, so {REFUSES}; pass --cluster-endpoint \
                 {}/{}=HOST:PORT",
                upstream.host.dns_name(),
                upstream.subset.as_deref().unwrap_or_default()
            );
            origin.dropped(Routing, &text);
        }
        (!endpoints.is_empty()).then_some(endpoints)
    }

    /// Adds what the input defines although no route leads to it, except for the Kubernetes
    /// Services of the gateways with these `selectors`.
    pub(super) fn add_unrouted(&mut self, selectors: &[Labels]) {
        let inventory = self.builder.inventory;
        let declared = inventory.services.iter().filter(|(id, service)| {
            let is_gateway = |it: &Labels| !it.is_empty() && selects(it, &service.selector);
            id.name != "kubernetes" && !selectors.iter().any(is_gateway)
        });
        let mut hosts: Vec<_> = declared
            .map(|(id, it)| (it.field, Host::Service(id.clone())))
            .collect();
        hosts.extend(self.rules.iter().map(|rule| (rule.spec, rule.host.clone())));
        for (origin, host) in hosts {
            let upstream = Upstream {
                host,
                port: None,
                subset: None,
                is_http2: false,
            };
            if let Host::Service(id) = &upstream.host
                && !self.builder.has_cluster(&upstream.host)
                && !self.needs_cluster(&upstream)
            {
                self.builder.service(origin, id);
            }
        }
        for entry in self.entries.clone() {
            self.add_entry(&entry);
        }
    }

    /// Sidecars apply a ServiceEntry to every call for its hosts, and Skein only to routes.
    fn add_entry(&mut self, entry: &ServiceEntry<'a>) {
        let direct = "Skein routes no calls to outside hosts, and only `egress` restricts them";
        for name in &entry.hosts {
            let host = resolve(name, &entry.namespace, self.builder.inventory);
            let is_routed = self.builder.has_cluster(&host);
            let upstreams = entry.ports.iter().map(|port| Upstream {
                host: host.clone(),
                port: Some(port.number),
                subset: None,
                is_http2: false,
            });
            let upstreams: Vec<_> = upstreams.collect();
            let has_tls = upstreams.iter().any(|it| self.policy(it).originates_tls());
            let (impact, effect) = match (is_routed, has_tls, entry.has_endpoints()) {
                (false, true, _) => (Security, "get no TLS; route them to its Cluster"),
                (false, _, true) => (
                    Routing,
                    "do not reach these endpoints; route them to its Cluster",
                ),
                _ => (Behavior, "go to it directly"),
            };
            entry
                .spec
                .differs(impact, &format!("{direct}, so those for {name} {effect}"));
            if !is_routed && entry.is_resolved && (entry.has_endpoints() || !name.contains('*')) {
                for upstream in upstreams {
                    self.cluster(entry.spec, &entry.namespace, upstream);
                }
            }
        }
    }

    /// Applies the traffic policies to the Services, and writes the Services and Clusters.
    pub(super) fn finish(mut self, origin: Option<Field<'_>>) -> &'a mut Output {
        let mut services = std::mem::take(&mut self.builder.services);
        for (id, service) in &mut services {
            let policies = Vec::from_iter(
                service
                    .ports
                    .iter()
                    .map(|it| self.port_policy(id, it.number)),
            );
            policies.iter().for_each(|it| self.mark_applied(it));
            service_policy::apply(service, &policies);
        }
        self.builder.services = services;
        self.rules
            .iter()
            .for_each(|rule| self.report_unapplied(rule));
        self.builder.finish(origin)
    }

    fn report_unapplied(&self, rule: &DestinationRule<'_>) {
        for subset in rule.subsets.values().filter(|it| !it.is_used.get()) {
            let text = "no route uses this subset; in Skein a route selects it by its labels";
            subset.field.differs(Behavior, text);
        }
        let subsets = rule.subsets.values().filter_map(|subset| subset.policy);
        for section in rule
            .policy
            .into_iter()
            .chain(subsets)
            .flat_map(all_sections)
        {
            if self
                .applied
                .contains(&(section.location().clone(), section.path()))
            {
                continue;
            }
            let text = "no Service or Cluster takes this setting: no route uses this host and \
                        port, or it is for one subset of a Service";
            section.dropped(
                if originates_tls(section) {
                    Security
                } else {
                    Behavior
                },
                text,
            );
        }
    }
}
