//! An AuthorizationPolicy, and the Services that it applies to.

use std::collections::BTreeSet;

use super::rules::{Alternative, Effect, alternatives};
use crate::field::Field;
use crate::finding::Impact::{Behavior, Security, Telemetry};
use crate::istio::host::ROOT_NAMESPACE;
use crate::kubernetes::builder::Builder;
use crate::kubernetes::inventory::Inventory;
use crate::kubernetes::object::{Id, Object};
use crate::kubernetes::read::{Labels, keyword, labels, selects, text};

const DRY_RUN: &str = "istio.io/dry-run";
/// Parts of the names that Istio's installers give to gateways.
const GATEWAY_NAMES: [&str; 4] = [
    "ingressgateway",
    "egressgateway",
    "istio-ingress",
    "istio-egress",
];
/// The labels whose value is, by convention, the name of the Service.
const NAME_LABELS: [&str; 4] = [
    "app",
    "app.kubernetes.io/name",
    "k8s-app",
    "service.istio.io/canonical-name",
];

#[derive(Debug)]
pub(super) struct Policy<'a> {
    pub(super) origin: Field<'a>,
    pub(super) id: Id,
    pub(super) effect: Effect,
    pub(super) is_dry_run: bool,
    pub(super) selector: Labels,
    pub(super) references: Vec<Field<'a>>,
    pub(super) alternatives: Vec<Alternative<'a>>,
}

/// What an Authorization covers: a Kubernetes Service, or else a whole namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Coverage {
    pub(super) namespace: String,
    service: Option<String>,
    /// Whether the policy is for exactly these workloads, so that its allow rules may apply.
    pub(super) is_exact: bool,
}

impl Coverage {
    pub(super) fn service(id: &Id, is_exact: bool) -> Self {
        Self {
            namespace: id.namespace.clone(),
            service: Some(id.name.clone()),
            is_exact,
        }
    }

    fn namespace(namespace: &str, is_exact: bool) -> Self {
        Self {
            namespace: namespace.to_owned(),
            service: None,
            is_exact,
        }
    }

    pub(super) fn id(&self) -> Option<Id> {
        Some(Id::new(&self.namespace, self.service.as_ref()?))
    }

    pub(super) fn includes(&self, other: &Self) -> bool {
        self.namespace == other.namespace
            && (self.service.is_none() || self.service == other.service)
    }
}

impl<'a> Policy<'a> {
    pub(super) fn read(object: &Object<'a>) -> Option<Self> {
        // A policy without a spec allows nothing, like one with an empty spec.
        let spec = object.spec(&[DRY_RUN]);
        let origin = spec.unwrap_or(object.field);
        let effect = match keyword(origin, "action").as_deref() {
            None | Some("ALLOW") => Effect::Allow,
            Some("DENY") => Effect::Deny,
            Some("AUDIT") => {
                origin.dropped(
                    Telemetry,
                    "requests are not marked for auditing; use an access log",
                );
                return None;
            }
            Some("CUSTOM") => {
                origin.get("provider").into_iter().for_each(Field::same);
                origin.differs(
                    Security,
                    "the provider is not asked, so the requests that it would decide are denied; \
                     add an `ext_authz` filter, and remove these rules",
                );
                Effect::Deny
            }
            Some(_) => {
                origin.invalid("unknown action", "use ALLOW, DENY, AUDIT or CUSTOM");
                return None;
            }
        };
        let annotations = labels(object.field, "metadata.annotations");
        let mut policy = Self {
            origin,
            id: object.id.clone(),
            effect,
            is_dry_run: annotations
                .get(DRY_RUN)
                .is_some_and(|value| value == "true"),
            selector: labels(origin, "selector.match_labels"),
            references: [origin.list("target_refs"), origin.list("target_ref")].concat(),
            alternatives: alternatives(origin),
        };
        // A selector that is not understood must not turn into the whole namespace.
        let selector = origin
            .get("selector")
            .map(Field::entries)
            .unwrap_or_default();
        if effect == Effect::Allow
            && policy.selector.is_empty()
            && selector.iter().any(|(_, it)| !it.is_map())
        {
            origin.dropped(
                Security,
                "the selector has no `matchLabels`, so the policy allows nothing",
            );
            policy.alternatives.clear();
        }
        Some(policy)
    }

    /// Whether the selector has the labels that Istio gives its gateways.
    fn selects_gateway(&self) -> bool {
        let is_gateway = |value: &String| GATEWAY_NAMES.iter().any(|name| value.contains(name));
        self.selector.contains_key("istio") || self.selector.values().any(is_gateway)
    }

    /// The Service that the selector names by convention.
    fn named_service(&self) -> Option<Id> {
        let name = NAME_LABELS
            .iter()
            .find_map(|label| self.selector.get(*label))?;
        let namespace = &self.id.namespace;
        (namespace != ROOT_NAMESPACE).then(|| Id::new(namespace, name))
    }

    fn reaches(&self, namespace: &str) -> bool {
        self.id.namespace == namespace || self.id.namespace == ROOT_NAMESPACE
    }

    /// Whether the selector picks a workload of the input, or one of `services`.
    pub(super) fn has_target(&self, inventory: &Inventory<'_>, services: &BTreeSet<Id>) -> bool {
        let mut workloads = inventory.workloads.iter();
        workloads.any(|it| self.reaches(&it.namespace) && selects(&self.selector, &it.labels))
            || !self.declared_services(inventory).is_empty()
            || self
                .named_service()
                .is_some_and(|id| services.contains(&id))
    }

    /// What the Authorizations cover. `services` are those that the input declares or routes to.
    pub(super) fn coverage(
        &self,
        guards_listeners: bool,
        services: &BTreeSet<Id>,
        builder: &mut Builder<'a>,
    ) -> Vec<Coverage> {
        let namespace = &*self.id.namespace;
        let mut covered = match (&self.references[..], self.selector.is_empty()) {
            ([], true) if namespace == ROOT_NAMESPACE => self.whole_mesh(builder),
            ([], true) => vec![Coverage::namespace(namespace, true)],
            ([], false) if guards_listeners => self.beside_gateway(builder, services),
            ([], false) if self.selects_gateway() => {
                self.origin.dropped(
                    Security,
                    "no Gateway in the input is known to have these labels in this namespace, so \
                     the policy protects nothing; import them together",
                );
                Vec::new()
            }
            ([], false) => self.selected(builder.inventory, services),
            (references, _) => references
                .iter()
                .filter_map(|it| self.referenced(*it))
                .collect(),
        };
        if covered.is_empty() {
            self.origin.get("rules").into_iter().for_each(Field::same);
        }
        covered.dedup();
        for coverage in &covered {
            let is_covered = |id: &Id| coverage.includes(&Coverage::service(id, true));
            if let Some(id) = builder.clustered_services().find(|id| is_covered(id)) {
                let text = format!(
                    "`{}` became a Cluster, and no Authorization applies to one; add an \
                     `authorize` filter to its routes",
                    id.name
                );
                self.origin.differs(Security, &text);
            }
            if let Some(id) = coverage.id() {
                builder.service(self.origin, &id);
            }
        }
        covered
    }

    fn whole_mesh(&self, builder: &Builder<'_>) -> Vec<Coverage> {
        let ids = builder.services.keys().chain(builder.clustered_services());
        let namespaces: BTreeSet<_> = ids.map(|id| &*id.namespace).collect();
        self.origin.differs(
            Security,
            "a mesh-wide policy is written only for the namespaces that have Services in the \
             input; copy it to the others, or set `authorization: { default: deny }` in Defaults",
        );
        namespaces
            .into_iter()
            .map(|it| Coverage::namespace(it, true))
            .collect()
    }

    fn referenced(&self, reference: Field<'_>) -> Option<Coverage> {
        let id = Id::new(
            &self.id.namespace,
            text(reference, "name").unwrap_or_default(),
        );
        if text(reference, "kind") == Some("Service") {
            reference.same();
            return Some(Coverage::service(&id, true));
        }
        reference.dropped(
            Security,
            "only a Service can be the target, so the policy does not protect this; add an \
             `authorize` filter",
        );
        None
    }

    /// The Kubernetes Services in the input whose pods the selector picks.
    fn declared_services(&self, inventory: &Inventory<'_>) -> Vec<Coverage> {
        let mut covered = Vec::new();
        for (id, service) in inventory
            .services
            .iter()
            .filter(|(id, _)| self.reaches(&id.namespace))
        {
            let workloads = inventory.workloads_of(id);
            let picked = workloads
                .iter()
                .filter(|it| selects(&self.selector, &it.labels))
                .count();
            let is_narrower = workloads.is_empty()
                && !service.selector.is_empty()
                && selects(&service.selector, &self.selector);
            if selects(&self.selector, &service.selector)
                || (picked > 0 && picked == workloads.len())
            {
                covered.push(Coverage::service(id, true));
            } else if picked > 0 || is_narrower {
                covered.push(Coverage::service(id, false));
            }
        }
        covered
    }

    /// The Services that the selector picks as well as a gateway. The gateway's own Service is not
    /// among them, because the output does not have it.
    fn beside_gateway(&self, builder: &Builder<'_>, services: &BTreeSet<Id>) -> Vec<Coverage> {
        let is_converted = |id: Id| {
            builder.services.contains_key(&id) || builder.clustered_services().any(|it| *it == id)
        };
        let declared = self.declared_services(builder.inventory);
        let mut ids = declared
            .iter()
            .filter_map(Coverage::id)
            .chain(self.named_service());
        if !ids.any(is_converted) {
            return Vec::new();
        }
        let mut covered = self.selected(builder.inventory, services);
        covered.retain(|it| it.id().is_some_and(is_converted));
        covered
    }

    /// Guesses the Service `id` from the selector, and reports that.
    fn assumed_service(
        &self,
        id: &Id,
        inventory: &Inventory<'_>,
        services: &BTreeSet<Id>,
    ) -> Coverage {
        let is_neighbor = |it: &Id| it.namespace == id.namespace;
        let is_doubtful = inventory.services.keys().any(is_neighbor)
            || (!services.contains(id) && services.iter().any(is_neighbor));
        let (impact, risk) = match is_doubtful {
            true => (
                Security,
                ", and the namespace's other Services stay unprotected",
            ),
            false => (Behavior, ""),
        };
        let text = format!(
            "the selected pods are taken to be the Service `{}`{risk}; import their Deployment \
             and Service",
            id.name
        );
        self.origin.differs(impact, &text);
        let is_whole = !self.selector.keys().any(|label| label.ends_with("version"));
        Coverage::service(id, is_whole)
    }

    /// The Services of the pods that the selector picks.
    fn selected(&self, inventory: &Inventory<'_>, services: &BTreeSet<Id>) -> Vec<Coverage> {
        let mut covered = self.declared_services(inventory);
        if covered.is_empty() {
            covered.push(match self.named_service() {
                Some(id) => self.assumed_service(&id, inventory, services),
                None => Coverage::namespace(&self.id.namespace, false),
            });
        }
        if let Some(wider) = covered.iter().find(|it| !it.is_exact) {
            let scope = wider
                .service
                .as_ref()
                .map_or_else(|| "namespace".into(), |it| format!("Service `{it}`"));
            let text = format!(
                "the selector does not pick whole Services of the input, so the policy covers the \
                 whole {scope} and allows nothing there; set `service` and the rules by hand"
            );
            self.origin.differs(Security, &text);
        }
        covered
    }
}
