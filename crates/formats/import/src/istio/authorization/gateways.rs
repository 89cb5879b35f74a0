//! Which gateways an AuthorizationPolicy applies to.
//!
//! Istio decides by the namespace and labels of the gateway's pods. A Gateway gives only some of
//! those labels and no namespace, so without the workload the result can be a guess.

use std::collections::{BTreeMap, BTreeSet};

use super::policy::Policy;
use super::rules::Effect;
use crate::finding::Impact::Security;
use crate::istio::gateway::{Gateways, Server};
use crate::istio::host::ROOT_NAMESPACE;
use crate::kubernetes::inventory::Inventory;
use crate::kubernetes::object::Id;
use crate::kubernetes::read::{Labels, selects};

/// Whether a policy applies to a gateway. All but `No` and `Certain` are reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Applies {
    No,
    /// Nothing in the input suggests it or rules it out. The policy is not applied.
    Possible,
    /// The policy is applied on a guess.
    Likely,
    Certain,
}

/// What the input says about one group of a gateway's pods.
#[derive(Debug)]
struct Pods<'i> {
    namespace: Option<&'i str>,
    labels: &'i Labels,
    has_all_labels: bool,
}

/// The indexes of the listeners that `policy` guards, each `Likely` or `Certain`. `services` are
/// the Kubernetes Services that the input declares or routes to.
pub(super) fn guarded_listeners(
    policy: &Policy<'_>,
    gateways: &Gateways<'_>,
    inventory: &Inventory<'_>,
    services: &BTreeSet<Id>,
) -> BTreeMap<usize, Applies> {
    let mut listeners = BTreeMap::new();
    if policy.selector.is_empty() && !policy.references.is_empty() {
        return listeners;
    }
    let has_other_target = policy.has_target(inventory, services);
    let mut doubts = BTreeSet::new();
    for server in &gateways.servers {
        let groups = Pods::of(server, inventory);
        let verdicts = groups
            .iter()
            .map(|pods| pods.verdict(policy, &server.gateway, has_other_target));
        let verdicts: BTreeSet<_> = verdicts.collect();
        let mut applies = verdicts.last().copied().unwrap_or(Applies::No);
        if verdicts.len() > 1 {
            // The policy picks only some of the pods, and a listener has one set of filters.
            applies = applies.min(Applies::Likely);
        }
        match server.listener {
            Some(index) if applies >= Applies::Likely => _ = listeners.insert(index, applies),
            _ => applies = applies.min(Applies::Possible),
        }
        doubts.insert((&server.gateway, applies));
    }
    for (gateway, applies) in doubts {
        report(policy, gateway, applies);
    }
    listeners
}

fn report(policy: &Policy<'_>, gateway: &Id, applies: Applies) {
    let outcome = match (applies, policy.effect) {
        (Applies::No | Applies::Certain, _) => return,
        (Applies::Possible, _) => "it is not applied there",
        (Applies::Likely, Effect::Deny) => "it is applied on a guess",
        (Applies::Likely, Effect::Allow) => {
            "it is applied on a guess, unless another ALLOW policy is known to apply"
        }
    };
    let text = format!(
        "the input does not show that this policy selects all pods of the Gateway `{gateway}` or \
         none, so {outcome}; import the Gateway together with its Deployment"
    );
    policy.origin.differs(Security, &text);
}

impl<'i> Pods<'i> {
    /// The workloads that the Gateway selects, or else their Services, or else its own selector.
    fn of(server: &'i Server<'_>, inventory: &'i Inventory<'_>) -> Vec<Self> {
        let selector = &server.selector;
        let workloads = inventory.workloads.iter().map(|it| Self {
            namespace: Some(&it.namespace),
            labels: &it.labels,
            has_all_labels: true,
        });
        let services = inventory.services.iter().map(|(id, it)| Self {
            namespace: Some(&id.namespace),
            labels: &it.selector,
            has_all_labels: false,
        });
        let is_selected = |it: &Self| !selector.is_empty() && selects(selector, it.labels);
        let mut groups: Vec<_> = workloads.filter(is_selected).collect();
        if groups.is_empty() {
            groups.extend(services.filter(is_selected));
        }
        if groups.is_empty() {
            groups.push(Self {
                namespace: None,
                labels: selector,
                has_all_labels: false,
            });
        }
        groups
    }

    fn verdict(&self, policy: &Policy<'_>, gateway: &Id, has_other_target: bool) -> Applies {
        let by_labels = self.label_verdict(&policy.selector, has_other_target);
        let namespace = &*policy.id.namespace;
        let by_namespace = match self.namespace {
            _ if namespace == ROOT_NAMESPACE => Applies::Certain,
            Some(own) if own == namespace => Applies::Certain,
            Some(_) => Applies::No,
            // A policy that selects the gateway's labels was written for the pods' namespace.
            None if namespace == gateway.namespace || !policy.selector.is_empty() => {
                Applies::Likely
            }
            None => Applies::Possible,
        };
        by_labels.min(by_namespace)
    }

    fn label_verdict(&self, selector: &Labels, has_other_target: bool) -> Applies {
        if selects(selector, self.labels) {
            return Applies::Certain;
        }
        let is_ruled_out = |(key, value): (&String, &String)| match self.labels.get(key) {
            Some(own) => own != value,
            // Istio adds labels of its own when it injects the proxy.
            None => self.has_all_labels && !key.contains("istio.io/"),
        };
        if selector.iter().any(is_ruled_out) {
            Applies::No
        } else if !names(selector).is_disjoint(&names(self.labels)) {
            Applies::Likely
        } else if has_other_target {
            Applies::No
        } else {
            Applies::Possible
        }
    }
}

/// Istio's Helm chart labels a gateway both `istio: NAME` and `app: istio-NAME`.
fn names(labels: &Labels) -> BTreeSet<&str> {
    let values = ["istio", "app"].iter().filter_map(|key| labels.get(*key));
    values.map(|it| it.trim_start_matches("istio-")).collect()
}
