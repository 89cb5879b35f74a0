//! AuthorizationPolicies.
//!
//! A policy for workloads becomes Authorizations for their Services, and one for a gateway becomes
//! an `authorize` filter on its listeners.

mod calls;
mod gateways;
mod policy;
mod requests;
mod rules;

use std::collections::BTreeSet;

use serde_json::{Value, json};

use self::calls::Calls;
use self::gateways::{Applies, guarded_listeners};
use self::policy::{Coverage, Policy};
use self::requests::Requests;
use self::rules::{Effect, translate};
use super::gateway::Gateways;
use super::host::ROOT_NAMESPACE;
use crate::field::Field;
use crate::finding::Impact::Behavior;
use crate::kubernetes::builder::Builder;
use crate::kubernetes::listeners::{Listener, Transport};
use crate::kubernetes::object::{Id, Object};
use crate::kubernetes::read::{Map, compact};

/// An Authorization before it is written.
struct Draft<'a, 'p> {
    policy: &'p Policy<'a>,
    coverage: Coverage,
    rules: Vec<Map>,
}

/// Adds the filters of gateways, and returns the Authorizations.
pub(super) fn convert<'a>(
    objects: &[&Object<'a>],
    gateways: &mut Gateways<'a>,
    builder: &mut Builder<'a>,
) -> Vec<(Field<'a>, Map)> {
    let policies: Vec<_> = objects.iter().filter_map(|it| Policy::read(it)).collect();
    // Taken now, because policies add the Services that they assume.
    let routed = builder.services.keys().chain(builder.clustered_services());
    let services: BTreeSet<_> = routed.cloned().collect();
    let guarded: Vec<_> = policies
        .iter()
        .map(|policy| guarded_listeners(policy, gateways, builder.inventory, &services))
        .collect();
    for (index, listener) in gateways.listeners.all.iter_mut().enumerate() {
        let applying = policies.iter().zip(&guarded);
        let applying = applying.filter_map(|(policy, it)| Some((policy, *it.get(&index)?)));
        add_filters(listener, &applying.collect::<Vec<_>>());
    }
    let (mut drafts, mut trust_domain) = (Vec::new(), None);
    // Mesh-wide policies come last, because the others may add namespaces.
    let mut ordered: Vec<_> = policies.iter().zip(&guarded).collect();
    ordered.sort_by_key(|(policy, _)| policy.id.namespace == ROOT_NAMESPACE);
    for (policy, listeners) in ordered {
        for coverage in policy.coverage(!listeners.is_empty(), &services, builder) {
            let mut calls = Calls {
                builder,
                namespace: &coverage.namespace,
                service: coverage.id(),
                trust_domain: &mut trust_domain,
            };
            let mut rules = translate(&policy.alternatives, policy.effect, &mut calls);
            if policy.effect == Effect::Allow && !coverage.is_exact {
                rules.clear();
            }
            drafts.push(Draft {
                policy,
                coverage,
                rules,
            });
        }
    }
    drafts.retain(|it| it.policy.effect == Effect::Allow || !it.rules.is_empty());
    let mut resources = Vec::new();
    for draft in &drafts {
        resources.extend(
            draft
                .write(&drafts, builder)
                .into_iter()
                .map(|it| (draft.policy.origin, it)),
        );
    }
    resources
}

impl<'a> Draft<'a, '_> {
    /// The Authorizations of this draft. `all` includes it.
    fn write(&self, all: &[Self], builder: &mut Builder<'a>) -> Vec<Map> {
        let everyone = json!({ "from": ["*"] });
        let rules = self.rules.iter().map(|rule| {
            if rule.is_empty() {
                everyone.clone()
            } else {
                json!(rule)
            }
        });
        let rules: Vec<_> = rules.collect();
        if self.policy.effect == Effect::Allow {
            return vec![self.resource(&self.coverage, json!({ "allow": rules }), builder)];
        }
        // Istio allows the rest unless an ALLOW policy applies. In Skein that takes a rule, which
        // must not reach the Services that such a policy restricts.
        let restricts = |it: &&Self| {
            it.policy.effect == Effect::Allow && (self.policy.is_dry_run || !it.policy.is_dry_run)
        };
        let restricted: Vec<_> = all
            .iter()
            .filter(restricts)
            .map(|it| &it.coverage)
            .collect();
        let is_open = |coverage: &Coverage| {
            !restricted
                .iter()
                .any(|it| it.includes(coverage) || coverage.includes(it))
        };
        if is_open(&self.coverage) {
            self.policy.origin.differs(
                Behavior,
                "no ALLOW policy in the input applies, so a rule allows all other calls; remove \
                 it when you add one",
            );
            return vec![self.resource(
                &self.coverage,
                json!({ "allow": [everyone], "deny": rules }),
                builder,
            )];
        }
        let mut resources = vec![self.resource(&self.coverage, json!({ "deny": rules }), builder)];
        if !restricted.iter().any(|it| it.includes(&self.coverage)) {
            self.policy.origin.differs(
                Behavior,
                "Services of this namespace that are not in the input deny all calls until a rule \
                 allows them",
            );
            let services = builder
                .services
                .keys()
                .map(|id| Coverage::service(id, true));
            let open: Vec<_> = services
                .filter(|it| self.coverage.includes(it) && is_open(it))
                .collect();
            for coverage in open {
                resources.push(self.resource(&coverage, json!({ "allow": [everyone] }), builder));
            }
        }
        resources
    }

    /// The Authorization for the Service of `coverage`, or for its namespace.
    fn resource(&self, coverage: &Coverage, rules: Value, builder: &mut Builder<'a>) -> Map {
        let name = builder
            .output
            .name("Authorization", &coverage.namespace, &self.policy.id.name);
        let service = coverage.id().and_then(|id| builder.services.get(&id));
        let id = Id::new(&coverage.namespace, &name);
        let mut resource = compact(json!({
            "kind": "Authorization",
            "namespace": id.namespace_field(),
            "name": name,
            "service": service.map(|it| &it.id.name),
            "dry_run": self.policy.is_dry_run,
        }));
        resource.extend(compact(rules));
        resource
    }
}

fn add_filters(listener: &mut Listener<'_>, policies: &[(&Policy<'_>, Applies)]) {
    let socket = &listener.socket;
    let mut dialect = Requests {
        port: socket.port,
        is_http: socket.transport == Transport::Http,
    };
    let mut filters = Vec::new();
    for is_dry_run in [true, false] {
        let (mut allow, mut deny) = (None::<Vec<Map>>, Vec::new());
        let group = policies
            .iter()
            .filter(|(it, _)| it.is_dry_run == is_dry_run);
        let is_restricted = group
            .clone()
            .any(|(it, applies)| it.effect == Effect::Allow && *applies == Applies::Certain);
        for (policy, applies) in group {
            let rules = translate(&policy.alternatives, policy.effect, &mut dialect);
            match policy.effect {
                // ALLOW policies add up, so a guess must not open what a certain one restricts.
                Effect::Allow if is_restricted && *applies != Applies::Certain => {}
                Effect::Allow => allow.get_or_insert_default().extend(rules),
                Effect::Deny => deny.extend(rules),
            }
        }
        if allow.is_some() || !deny.is_empty() {
            let mut authorize =
                Map::from_iter(allow.map(|rules| ("allow".to_owned(), json!(rules))));
            authorize.extend(compact(json!({ "deny": deny, "dry_run": is_dry_run })));
            filters.push(json!({ "authorize": authorize }));
        }
    }
    listener
        .fields
        .extend(compact(json!({ "filters": filters })));
}
