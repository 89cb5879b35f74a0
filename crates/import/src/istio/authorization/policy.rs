//! An AuthorizationPolicy, and the Services and listeners that it applies to.

use std::collections::BTreeSet;

use super::rules::{Alternative, Effect, alternatives};
use crate::field::Field;
use crate::finding::Impact::{Behavior, Security, Telemetry};
use crate::istio::gateway::Gateways;
use crate::istio::host::ROOT_NAMESPACE;
use crate::kubernetes::builder::Builder;
use crate::kubernetes::object::{Id, Object};
use crate::kubernetes::read::{Labels, keyword, labels, selects, text};

const DRY_RUN: &str = "istio.io/dry-run";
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
    selector: Labels,
    references: Vec<Field<'a>>,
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
                origin.invalid("unknown action; use ALLOW, DENY, AUDIT or CUSTOM");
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
        let is_gateway =
            |value: &String| value.contains("ingressgateway") || value.contains("egressgateway");
        self.selector.contains_key("istio") || self.selector.values().any(is_gateway)
    }

    /// The indexes of the listeners that this policy guards.
    pub(super) fn listeners(&self, gateways: &Gateways<'_>) -> BTreeSet<usize> {
        // The chart labels a gateway both `istio: NAME` and `app: istio-NAME`.
        let names = |labels: &Labels| -> BTreeSet<String> {
            let values = labels
                .iter()
                .filter(|(key, _)| matches!(&key[..], "istio" | "app"));
            values
                .map(|(_, value)| value.trim_start_matches("istio-").to_owned())
                .collect()
        };
        // A Gateway does not say where its pods run, so this goes by the usual namespaces.
        let namespace = &self.id.namespace;
        let has_gateways = namespace == ROOT_NAMESPACE
            || namespace.contains("ingress")
            || namespace.contains("gateway");
        let applies = |selector: &Labels| match self.selector.is_empty() {
            true => has_gateways && self.references.is_empty(),
            false => {
                selects(&self.selector, selector)
                    || (self.selects_gateway()
                        && !names(&self.selector).is_disjoint(&names(selector)))
            }
        };
        let servers = gateways
            .servers
            .iter()
            .filter(|server| applies(&server.selector));
        servers.filter_map(|server| server.listener).collect()
    }

    pub(super) fn coverage(
        &self,
        guards_listeners: bool,
        builder: &mut Builder<'a>,
    ) -> Vec<Coverage> {
        let namespace = &*self.id.namespace;
        let mut covered = match (&self.references[..], self.selector.is_empty()) {
            ([], true) if namespace == ROOT_NAMESPACE => self.whole_mesh(builder),
            ([], true) => vec![Coverage::namespace(namespace, true)],
            ([], false) if guards_listeners => Vec::new(),
            ([], false) if self.selects_gateway() => {
                self.origin.dropped(
                    Security,
                    "no Gateway in the input has this selector, so the policy protects nothing; \
                     import them together",
                );
                Vec::new()
            }
            ([], false) => self.selected(builder),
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
                builder.service(self.origin, &id, None);
            }
        }
        covered
    }

    fn whole_mesh(&self, builder: &Builder<'_>) -> Vec<Coverage> {
        let ids = builder.services.keys().chain(builder.clustered_services());
        let namespaces: BTreeSet<_> = ids.map(|id| &*id.namespace).collect();
        let impact = if namespaces.is_empty() {
            Security
        } else {
            Behavior
        };
        self.origin.differs(
            impact,
            "a mesh-wide policy is written for each namespace that has Services in the input; for \
             all others, set `authorization: { default: deny }` in Defaults",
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

    /// The Services of the pods that the selector picks.
    fn selected(&self, builder: &Builder<'_>) -> Vec<Coverage> {
        let (inventory, namespace) = (builder.inventory, &*self.id.namespace);
        let is_visible = |id: &Id| id.namespace == namespace || namespace == ROOT_NAMESPACE;
        let mut covered = Vec::new();
        for (id, service) in inventory.services.iter().filter(|(id, _)| is_visible(id)) {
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
        let name = NAME_LABELS
            .iter()
            .find_map(|label| self.selector.get(*label));
        match name.filter(|_| namespace != ROOT_NAMESPACE) {
            _ if !covered.is_empty() => {}
            Some(name) => {
                let text = format!(
                    "the selected pods are taken to be the Service `{name}`; import their \
                     Deployment and Service if they are not"
                );
                self.origin.differs(Behavior, &text);
                let is_whole = !self.selector.keys().any(|label| label.ends_with("version"));
                covered.push(Coverage::service(&Id::new(namespace, name), is_whole));
            }
            None => covered.push(Coverage::namespace(namespace, false)),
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
