//! Keeps a node's policy up to date, and warns about policies that may not do what was meant.

use std::collections::BTreeSet;
use std::sync::Arc;

use proxy_syntax::Diagnostic;

use super::{CompiledConfig, Projection};
use crate::kind::authorization::AuthorizationSpec;
use crate::kind::authorization::decision::Policy;
use crate::kind::authorization::rule::Effect;
use crate::kind::context::{CompileContext, Output, Outputs};
use crate::kind::resource::{Resource, ResourceId};
use crate::kind::segment::{Segment, SegmentSpec};
use crate::kind::service::port::DeclaredPort;
use crate::kind::{Kind, ResourceKind, Spec};
use crate::pipeline::indexed::IndexedSet;
use crate::pipeline::link::Linked;
use crate::pipeline::set::ConfigSet;
use crate::policy::default_authorization::DefaultAuthorizationSpec;
use crate::value::labels::Labels;
use crate::value::name::{DEFAULT_NAMESPACE, ResourceName};

impl Projection<'_> {
    /// The policy keeps its `Arc` unless one of its inputs was touched.
    pub(super) fn policy(&self, config: &mut CompiledConfig) {
        let (policy, applied) = (&mut config.policy, &self.linked.applied);
        let segments_changed = self.touched(Kind::Segment).next().is_some();
        for id in self.touched(Kind::Authorization) {
            // A change to its Service recompiles it too, with the same result.
            if !segments_changed && self.before.applied.resource(id) == applied.resource(id) {
                continue;
            }
            let old = self.before.outputs.get::<AuthorizationSpec>(&id.name);
            let new = self.output::<AuthorizationSpec>(&id.name);
            Arc::make_mut(policy).replace(old.as_deref(), new);
        }
        if segments_changed {
            let segments = applied.of_kind(Kind::Segment);
            let segments = segments.filter_map(|it| self.output::<SegmentSpec>(&it.name()));
            Arc::make_mut(policy).segments = segments.collect();
        }
        for id in self.touched(Kind::Service) {
            let labels = applied.resource(id).map(|it| labels_of(it));
            let labels = labels.filter(|labels| !labels.is_empty());
            if policy.labels.get(&id.name) != labels.as_ref() {
                let known = &mut Arc::make_mut(policy).labels;
                match labels {
                    Some(labels) => known.insert(id.name.clone(), labels),
                    None => known.remove(&id.name),
                };
            }
        }
        let default = match applied.resource(&ResourceId::defaults()).map(|it| &it.spec) {
            Some(Spec::Defaults(spec)) => spec.authorization.unwrap_or_default(),
            _ => DefaultAuthorizationSpec::default(),
        };
        if policy.default != default {
            Arc::make_mut(policy).default = default;
        }
    }
}

/// Compiles only the part of the policy that covers `services`, without the labels of any Service.
/// Linking would drop a resource whose Secret is absent.
pub fn unlinked_policy(set: &IndexedSet, services: &BTreeSet<ResourceId>) -> Policy {
    let (mut policy, mut outputs) = (Policy::default(), Outputs::default());
    let mut segments = Vec::new();
    let covering = services
        .iter()
        .flat_map(|it| set.authorizations_of(&it.name));
    let covering = BTreeSet::from_iter(covering).into_iter();
    let authorizations = covering.filter_map(|id| set.resource(id));
    for resource in set.of_kind(Kind::Segment).chain(authorizations) {
        match &resource.spec {
            Spec::Segment(spec) => {
                let segment = || Segment::new(spec, &resource.metadata.name);
                outputs.by_id.insert(resource.id(), Output::new(segment()));
                segments.push(Arc::new(segment()));
            }
            Spec::Authorization(spec) => {
                let context = CompileContext {
                    changes: &BTreeSet::new(),
                    resource,
                    outputs: &outputs,
                };
                policy.replace(None, spec.compile(&context).map(Arc::new));
            }
            _ => {}
        }
    }
    policy.segments = segments.into();
    policy.default = set.default_authorization();
    policy
}

fn labels_of(service: &Resource) -> Labels {
    Labels::from(&service.metadata.labels)
}

/// The warnings about each of `ids` that depend on other resources.
pub(super) fn warnings(linked: &Linked, ids: &BTreeSet<ResourceId>) -> Vec<Diagnostic> {
    let (set, mut warnings) = (&linked.applied, Vec::new());
    let of_kind = |kind| {
        let ids = ids.iter().filter(move |id| id.kind == kind);
        ids.filter_map(|id| set.resource(id))
    };
    for resource in of_kind(Kind::Authorization) {
        if let Spec::Authorization(spec) = &resource.spec {
            warn_about_rules(set, resource, spec, &mut warnings);
            warnings.extend(deny_without_allow(linked, resource, spec));
        }
    }
    warnings.extend(of_kind(Kind::Segment).filter_map(|it| excluded_member(set, it)));
    warnings
}

/// The Authorizations and Segments whose warnings depend on `id`, or would if it existed.
pub(super) fn dependents(linked: &Linked, id: &ResourceId) -> Vec<ResourceId> {
    let (set, index) = (&linked.applied, &linked.index);
    match set.resource(id).map(|it| (it, &it.spec)) {
        _ if id.kind == Kind::Service => {
            let naming = index.authorizations_naming(&id.name);
            let authorizations = index.authorizations_of(&id.name).chain(naming).cloned();
            let segments = set.of_kind(Kind::Segment).map(|it| it.id());
            authorizations.chain(segments).collect()
        }
        Some((resource, Spec::Authorization(spec))) => overlapping(linked, resource, spec)
            .map(|it| it.id())
            .collect(),
        _ => Vec::new(),
    }
}

/// The Authorizations that may cover the same Service as `resource`, including itself.
fn overlapping<'a>(
    linked: &'a Linked,
    resource: &'a Resource,
    spec: &AuthorizationSpec,
) -> Box<dyn Iterator<Item = &'a Arc<Resource>> + 'a> {
    let (set, namespace) = (&linked.applied, resource.namespace());
    match &spec.service {
        Some(service) => {
            let ids = linked.index.authorizations_of(&service.within(namespace));
            Box::new(ids.filter_map(|id| set.resource(id)))
        }
        None => {
            let all = set.of_kind(Kind::Authorization);
            Box::new(all.filter(move |it| it.namespace() == namespace))
        }
    }
}

fn service(set: &ConfigSet, name: ResourceName) -> Option<&Arc<Resource>> {
    let kind = Kind::Service;
    set.resource(&ResourceId { kind, name })
}

fn ports_of(service: &Arc<Resource>) -> Vec<DeclaredPort> {
    match &service.spec {
        Spec::Service(spec) => spec.declared_ports(),
        _ => Vec::new(),
    }
}

/// Callers and ports that do not exist, and HTTP conditions for a TCP port.
fn warn_about_rules(
    set: &ConfigSet,
    resource: &Resource,
    spec: &AuthorizationSpec,
    warnings: &mut Vec<Diagnostic>,
) {
    let namespace = resource.namespace();
    let covered = spec.service.as_ref();
    let covered = covered.and_then(|name| service(set, name.within(namespace)));
    let ports = covered.map(ports_of).unwrap_or_default();
    for (effect, index, rule) in spec.rules() {
        for (position, pattern) in rule.from.iter().flatten().enumerate() {
            let caller = pattern.service(namespace);
            if caller.is_some_and(|name| service(set, name).is_none()) {
                let text = format!(
                    "there is no Service `{pattern}`, so this matches no caller; correct the name, \
                     or add the Service"
                );
                let path = format!("{effect}[{index}].from[{position}]");
                warnings.push(resource.diagnostic(&path, &text));
            }
        }
        for port in rule.ports.iter().flatten().filter(|_| covered.is_none()) {
            let services = set
                .of_kind(Kind::Service)
                .filter(|it| it.namespace() == namespace);
            if !services
                .flat_map(ports_of)
                .any(|it| port.matches(it.as_called()))
            {
                let text = format!("no Service of this namespace has a port `{port}`; correct it");
                warnings.push(resource.diagnostic(&format!("{effect}[{index}].ports"), &text));
            }
        }
        let (tcp, http): (Vec<_>, Vec<_>) = ports
            .iter()
            .filter(|it| rule.covers_port(it.as_called()))
            .partition(|it| it.is_tcp());
        if tcp.is_empty() || !rule.needs_request() {
            continue;
        }
        if http.is_empty() {
            let result = match effect {
                Effect::Allow => "allows nothing",
                Effect::Deny => "denies every connection of its callers",
            };
            let text = format!(
                "a tcp service has no methods or paths, so this rule {result}; remove those \
                 conditions"
            );
            warnings.push(resource.diagnostic(&format!("{effect}[{index}]"), &text));
        } else if effect == Effect::Deny {
            let text = "a tcp port has no methods or paths, so this rule denies every connection \
                        of its callers there; list the HTTP ports in `ports`";
            warnings.push(resource.diagnostic(&format!("{effect}[{index}]"), text));
        }
    }
}

/// Deny rules, and rules for logins, suggest that other calls stay allowed, but they do not.
fn deny_without_allow(
    linked: &Linked,
    resource: &Resource,
    spec: &AuthorizationSpec,
) -> Option<Diagnostic> {
    let allows_some = |it: &AuthorizationSpec| it.allow.iter().any(|it| it.logins.is_none());
    let denies_all = spec.rules().next().is_some()
        && !allows_some(spec)
        && !overlapping(linked, resource, spec)
            .any(|other| matches!(&other.spec, Spec::Authorization(it) if allows_some(it)));
    let text = "a service with an Authorization accepts only what a rule allows, so this denies \
                every call; to allow the rest, add `allow: [{ from: [\"*\"] }]`";
    let field = if spec.deny.is_empty() {
        "allow"
    } else {
        "deny"
    };
    denies_all.then(|| resource.diagnostic(field, text))
}

/// A Service that has a segment's labels, but is outside of the namespace that the segment implies.
pub(super) fn excluded_member(set: &ConfigSet, resource: &Resource) -> Option<Diagnostic> {
    let Spec::Segment(spec) = &resource.spec else {
        return None;
    };
    if spec.namespaces.is_some() || spec.service_labels.is_none() {
        return None;
    }
    let segment = Segment::new(spec, &resource.metadata.name);
    let excluded = set.of_kind(Kind::Service).find(|service| {
        &**service.namespace() != DEFAULT_NAMESPACE
            && segment.selects_written(DEFAULT_NAMESPACE, &service.metadata.labels)
    })?;
    let text = format!(
        "{} has these labels, but is not a member, because they apply only in the namespace \
         `default`; list the members' namespaces in `namespaces`",
        excluded.id()
    );
    Some(resource.diagnostic("service_labels", &text))
}
