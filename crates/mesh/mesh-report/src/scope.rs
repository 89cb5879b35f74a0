//! What a team, which may read only some namespaces, sees of the nodes' reports.
//!
//! Each function starts from an empty value and copies what belongs to those namespaces, so a new
//! field or kind of event is hidden until it is added here. A request belongs to its virtual host,
//! or else to its listener. Text that could quote another namespace is replaced, never searched.

use std::collections::{BTreeMap, BTreeSet};

use crate::event::{Event, EventKind};
pub use crate::namespace::namespace_of;
use crate::problem::Severity;
use crate::report::{
    CertificateUse, Counters, Failure, Flow, FlowErrors, FlowKey, Report, SERVICE_PORT, Symptoms,
    Traffic,
};

/// Stands for a listener of another namespace.
pub const SHARED: &str = "_shared";
/// Stands for a node's error about a resource, which may name the resource that it conflicts with.
pub const NODE_ERROR: &str = "a node reports an error; see `skein status`";
const FOREIGN_FILTER: &str = "sent by a filter of another namespace";
const FOREIGN_CLUSTER: &str = "failed at a cluster of another namespace";
const UNKNOWN_SOURCE: &str = "this node's version shows the reason only to an administrator";

/// The namespaces that a user may read.
#[derive(Debug, Clone, Default)]
pub struct Scope {
    /// Those that have a resource.
    pub namespaces: BTreeSet<String>,
    /// The domains of their virtual hosts, as written and without ports.
    pub domains: BTreeSet<String>,
}

impl Scope {
    /// Whether `namespace/name`, or `name` in `default`, is in the scope.
    pub fn owns(&self, name: &str) -> bool {
        namespace_of(name).is_some_and(|it| self.namespaces.contains(it))
    }

    /// Likewise for `Kind/namespace/name` or `Kind/name`.
    pub fn owns_resource(&self, resource: &str) -> bool {
        resource
            .split_once('/')
            .is_some_and(|(kind, name)| kind.starts_with(char::is_uppercase) && self.owns(name))
    }

    /// The name under which a listener is shown.
    pub fn listener<'a>(&self, name: &'a str) -> &'a str {
        let is_shown = self.owns(name) || namespace_of(name).is_none();
        if is_shown { name } else { SHARED }
    }

    /// The visible part of a report. Traffic and endpoints are restricted after they are merged.
    pub fn report(&self, report: &Report) -> Report {
        let (failures, events) = (report.failures.iter(), report.events.iter());
        let certificates = report.certificates.iter();
        let settings = report.settings.iter().filter(|it| self.owns(&it.service));
        let probes = report.probes.iter().filter(|it| self.owns(&it.service));
        Report {
            failures: failures.filter_map(|it| self.failure(it)).collect(),
            events: events.filter_map(|it| self.event(it)).collect(),
            certificates: certificates.filter_map(|it| self.certificate(it)).collect(),
            symptoms: report.symptoms.as_ref().map(|it| self.symptoms(it)),
            settings: settings.cloned().collect(),
            probes: probes.cloned().collect(),
            ..Report::default()
        }
    }

    /// The visible traffic, with a total of its own. A call between services counts once.
    pub fn counters(&self, counters: &Counters) -> Counters {
        let mut total = Traffic::default();
        let mut flows = Vec::new();
        for flow in (counters.flows.iter()).filter(|it| self.owns_flow(&it.key)) {
            total.add(&flow.traffic);
            flows.push(Flow {
                key: self.flow_key(&flow.key),
                traffic: flow.traffic,
                ..Flow::default()
            });
        }
        let endpoints = (counters.endpoints.iter()).filter(|it| self.owns(&it.cluster));
        Counters {
            span_ms: counters.span_ms,
            total,
            flows,
            endpoints: endpoints.cloned().collect(),
            ..Counters::default()
        }
    }

    fn owns_flow(&self, key: &FlowKey) -> bool {
        *key.listener != *SERVICE_PORT && self.owns(key.host.as_ref().unwrap_or(&key.listener))
    }

    /// A shared cluster keeps its name, because the team's own route names it.
    fn flow_key(&self, key: &FlowKey) -> FlowKey {
        FlowKey {
            listener: self.listener(&key.listener).into(),
            host: key.host.clone(),
            route: key.route.clone(),
            cluster: key.cluster.clone(),
        }
    }

    /// A call to a Service also belongs to its caller, whose address and request id it has.
    fn owns_failure(&self, failure: &Failure) -> bool {
        let flow = &failure.flow;
        let is_own_call = match failure.caller.as_deref() {
            Some("edge") => {
                (self.domains).contains(failure.authority.split(':').next().unwrap_or(""))
            }
            Some(caller) => self.owns(caller),
            None => false,
        };
        match &*flow.listener {
            SERVICE_PORT => is_own_call && flow.cluster.as_ref().is_some_and(|it| self.owns(it)),
            FlowKey::SERVICE_CALLS => is_own_call && self.owns_flow(flow),
            _ => self.owns_flow(flow),
        }
    }

    fn failure(&self, failure: &Failure) -> Option<Failure> {
        if !self.owns_failure(failure) {
            return None;
        }
        let flow = &failure.flow;
        let is_own_cluster = flow.cluster.as_ref().is_none_or(|it| self.owns(it));
        let withheld = self.withheld_reason(failure.known_filter_resource(), is_own_cluster);
        let withheld = withheld.filter(|_| !failure.details.is_empty());
        Some(Failure {
            time_ms: failure.time_ms,
            duration_micros: failure.duration_micros,
            flow: self.flow_key(flow),
            endpoint: failure.endpoint.clone().filter(|_| is_own_cluster),
            instance: failure.instance.clone().filter(|_| is_own_cluster),
            cause: failure.cause.filter(|_| is_own_cluster),
            client: failure.client.clone(),
            caller: failure.caller.clone(),
            protocol: failure.protocol.clone(),
            request_id: failure.request_id.clone(),
            method: failure.method.clone(),
            authority: failure.authority.clone(),
            path: failure.path.clone(),
            status: failure.status,
            grpc_status: failure.grpc_status,
            flags: failure.flags.clone(),
            details: withheld.unwrap_or(&failure.details).to_owned(),
            attempts: failure.attempts,
            trace_id: failure.trace_id.clone(),
            is_client_error: failure.is_client_error,
            ..Failure::default()
        })
    }

    /// What replaces the reason of a failure. `filter` is its [`Failure::filter_resource`].
    fn withheld_reason(&self, filter: Option<&str>, is_own_cluster: bool) -> Option<&'static str> {
        match filter {
            None => Some(UNKNOWN_SOURCE),
            Some(it) if !it.is_empty() && !self.owns_resource(it) => Some(FOREIGN_FILTER),
            Some(_) => (!is_own_cluster).then_some(FOREIGN_CLUSTER),
        }
    }

    fn event(&self, event: &Event) -> Option<Event> {
        let is_own = (event.namespace.as_ref()).is_some_and(|it| self.namespaces.contains(it));
        // The subject of a managed certificate is its host.
        let is_own_host = self.domains.contains(&event.subject);
        let is_own_resource = self.owns_resource(&event.subject);
        let message = match (event.kind, &event.code) {
            (EventKind::Deploy | EventKind::Endpoint, _) if is_own => event.message.clone(),
            (EventKind::Certificate, _) if is_own || is_own_host => event.message.clone(),
            (EventKind::Config, _) if is_own_resource => NODE_ERROR.to_owned(),
            (EventKind::Problem, Some(code)) if is_own_resource || is_own_host => {
                match event.severity {
                    Severity::Info => format!("{code}: ended"),
                    _ => format!("{code}: began; see `skein doctor`"),
                }
            }
            _ => return None,
        };
        Some(Event {
            time_ms: event.time_ms,
            severity: event.severity,
            is_unique: event.is_unique,
            code: event.code.clone(),
            cause: event.cause,
            ..Event::new(event.kind, &event.subject, message)
        })
    }

    fn certificate(&self, used: &CertificateUse) -> Option<CertificateUse> {
        let is_own = |namespace: &str| self.namespaces.contains(namespace);
        used.namespace()
            .is_some_and(is_own)
            .then(|| CertificateUse {
                kind: used.kind.clone(),
                name: used.name.clone(),
                issuer: used.issuer.clone(),
                resource: (used.resource.clone())
                    .filter(|_| used.user_namespace().is_some_and(is_own)),
                warn_after: used.warn_after,
                not_after: used.not_after,
                last_error: used.last_error.clone(),
            })
    }

    fn symptoms(&self, symptoms: &Symptoms) -> Symptoms {
        let flow = |flow: &FlowErrors| {
            let is_own_cluster = flow.cluster.as_ref().is_none_or(|it| self.owns(it));
            let withheld = self.withheld_reason(flow.filter_resource.as_deref(), is_own_cluster);
            let error = flow.last_error.as_deref().map(|it| withheld.unwrap_or(it));
            FlowErrors {
                entry: flow.entry.clone(),
                cluster: flow.cluster.clone().filter(|_| is_own_cluster),
                counts: flow.counts.clone(),
                is_quiet: flow.is_quiet,
                // It ends with the endpoint's address.
                last_error: error
                    .map(|it| if is_own_cluster { it } else { FOREIGN_CLUSTER }.into()),
                cause: flow.cause.filter(|_| is_own_cluster),
                flags: flow.flags.clone(),
                ..FlowErrors::default()
            }
        };
        let flows = (symptoms.flows.iter()).filter(|it| self.owns_resource(&it.entry));
        let clusters = (symptoms.clusters.iter()).filter(|(name, _)| self.owns(name));
        let down = (symptoms.down_endpoints.iter()).filter(|(name, _)| self.owns(name));
        let stopped = (symptoms.stopped_services.iter()).filter(|it| self.owns(it));
        let outages = symptoms.outages.iter().filter(|it| self.owns(it));
        let unusable = symptoms.unusable_certificates.iter();
        let unusable = unusable.filter(|(resource, _)| self.owns_resource(resource));
        let filters = (symptoms.failed_filters.iter()).filter(|it| self.owns_resource(it));
        Symptoms {
            flows: flows.map(flow).collect(),
            clusters: BTreeMap::from_iter(clusters.map(|(name, it)| (name.clone(), *it))),
            down_endpoints: BTreeMap::from_iter(down.map(|(name, it)| (name.clone(), it.clone()))),
            stopped_services: stopped.cloned().collect(),
            outages: outages.cloned().collect(),
            unusable_certificates: unusable.cloned().collect(),
            failed_filters: filters.cloned().collect(),
            ..Symptoms::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn shop() -> Scope {
        Scope {
            namespaces: ["shop".to_owned()].into(),
            domains: ["shop.test".to_owned()].into(),
        }
    }

    #[test]
    fn names_belong_to_exactly_one_namespace() {
        for name in ["shop", "shop2/web", "_other", "default/shop", "bank/shop/x"] {
            assert!(!shop().owns(name), "{name}");
        }
        assert!(shop().owns_resource("Cluster/shop/web"));
        for subject in [
            "shop/web",
            "Cluster/shop",
            "/shop/a.pem",
            "file /shop/a.pem",
        ] {
            assert!(!shop().owns_resource(subject), "{subject}");
        }
    }

    #[test]
    fn only_listed_kinds_of_event_are_shown() {
        let is_shown = |kind: &EventKind| {
            let event = Event::new(*kind, "n1", "text").in_namespace(Some("shop"));
            shop().event(&event).is_some()
        };
        let shown = Vec::from_iter(EventKind::ALL.into_iter().filter(is_shown));
        assert_eq!(
            shown,
            [
                EventKind::Deploy,
                EventKind::Endpoint,
                EventKind::Certificate
            ]
        );
    }

    proptest! {
        /// Each text is named after the namespace that it comes from.
        #[test]
        fn a_failure_shows_nothing_of_another_namespace(
            owners in prop::array::uniform5(prop::sample::select(&["shop", "bank"][..])),
            [has_filter, is_call, is_old] in any::<[bool; 3]>(),
        ) {
            let [listener, host, cluster, filter, caller] = owners;
            let listener = format!("{listener}/web");
            let filter_resource = has_filter.then(|| format!("Listener/{filter}/web"));
            let failure = Failure {
                flow: FlowKey {
                    listener: if is_call { FlowKey::SERVICE_CALLS } else { &listener }.into(),
                    host: Some(format!("{host}/web").into()),
                    route: Some(host.into()),
                    cluster: Some(format!("{cluster}/named-by-the-route").into()),
                },
                endpoint: Some(cluster.to_owned()),
                caller: is_call.then(|| format!("{caller}/api")),
                request_id: if is_call { caller } else { host }.to_owned(),
                details: if has_filter { filter } else { cluster }.to_owned(),
                filter_resource: (!is_old).then(|| filter_resource.unwrap_or_default()),
                ..Failure::default()
            };
            let shown = shop().failure(&failure);
            prop_assert_eq!(shown.is_some(), host == "shop" && (!is_call || caller == "shop"));
            let text = format!("{shown:?}").replace("bank/named-by-the-route", "");
            prop_assert!(!text.contains("bank"), "{text}");
        }
    }
}
