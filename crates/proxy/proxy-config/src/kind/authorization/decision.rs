//! The mesh's policy, and its decision for one call.
//!
//! 1. A matching deny rule denies.
//! 2. A call that enters or leaves a segment needs a matching allow rule that names the caller.
//! 3. Any other call needs a matching allow rule, if the service has an Authorization or the mesh
//!    denies by default.
//!
//! Resources in a dry run take no part in this. A call that is allowed is judged a second time with
//! them, to find what enforcing all of them would deny.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use imbl::OrdMap;

use super::Authorization;
use super::call::Call;
use super::rule::Rule;
use crate::kind::segment::{Segment, Workload};
use crate::kind::service::caller::Caller;
use crate::policy::default_authorization::{DefaultAction, DefaultAuthorizationSpec};
use crate::value::labels::Labels;
use crate::value::name::ResourceName;

/// The Authorizations, the Segments and the default of a mesh.
#[derive(Debug, Clone, Default)]
pub struct Policy {
    /// Each list is sorted by name, so that every node reports the same deciding rule.
    by_service: OrdMap<ResourceName, Vec<Arc<Authorization>>>,
    by_namespace: OrdMap<Arc<str>, Vec<Arc<Authorization>>>,
    /// Sorted by name.
    pub(crate) segments: Arc<[Arc<Segment>]>,
    /// The labels of the Services that have any.
    pub(crate) labels: OrdMap<ResourceName, Labels>,
    pub(crate) default: DefaultAuthorizationSpec,
}

/// The result of [`Policy::decide`].
#[derive(Debug, Clone, Copy)]
pub struct Decision<'a> {
    /// Whether the call may proceed.
    pub is_allowed: bool,
    /// What allowed or denied it.
    pub reason: Reason<'a>,
    /// What would deny this allowed call if no resource were in a dry run.
    pub would_deny: Option<Reason<'a>>,
}

/// What decides a call.
#[derive(Debug, Clone, Copy)]
pub enum Reason<'a> {
    /// Allowed: nothing restricts the call.
    NoPolicy,
    /// Allowed by this rule.
    AllowRule(&'a Rule),
    /// Denied by this rule.
    DenyRule(&'a Rule),
    /// Denied: this Authorization covers the service, and no allow rule matches.
    NoRuleMatches(&'a Authorization),
    /// Denied: the call enters or leaves this segment, and no matching allow rule names the caller.
    Segment(&'a Segment),
    /// Denied: the service has no Authorization, and the mesh denies by default.
    MeshDefault,
}

impl<'a> Reason<'a> {
    /// The text for logs and reports, which starts with the deciding resource.
    pub fn as_str(self) -> &'a str {
        match self {
            Self::NoPolicy => "no policy applies",
            Self::AllowRule(rule) | Self::DenyRule(rule) => &rule.name,
            Self::NoRuleMatches(authorization) => &authorization.denial,
            Self::Segment(segment) => &segment.denial,
            Self::MeshDefault => "Defaults: the mesh denies by default",
        }
    }

    /// The deciding resource, such as `Authorization/api`. `None` if no policy applies.
    pub fn resource(self) -> Option<String> {
        Some(match self {
            Self::NoPolicy => return None,
            Self::AllowRule(rule) | Self::DenyRule(rule) => {
                format!("Authorization/{}", rule.authorization)
            }
            Self::NoRuleMatches(authorization) => format!("Authorization/{}", authorization.name),
            Self::Segment(segment) => format!("Segment/{}", segment.name),
            Self::MeshDefault => "Defaults".to_owned(),
        })
    }

    /// The deciding rule, if a rule decides.
    pub fn rule(self) -> Option<&'a Rule> {
        match self {
            Self::AllowRule(rule) | Self::DenyRule(rule) => Some(rule),
            Self::NoPolicy | Self::NoRuleMatches(_) | Self::Segment(_) | Self::MeshDefault => None,
        }
    }

    fn allows(self) -> bool {
        matches!(self, Self::NoPolicy | Self::AllowRule(_))
    }
}

impl Policy {
    /// The Segments, sorted by name.
    pub fn segments(&self) -> &[Arc<Segment>] {
        &self.segments
    }

    /// Decides a call. Allocates nothing.
    pub fn decide(&self, call: &Call<'_>) -> Decision<'_> {
        let authorizations = self.authorizations(call.service);
        let mut judge = Judge {
            policy: self,
            call,
            caller: match call.caller {
                Caller::Service(name) => self.workload(name, call.caller_address),
                Caller::Edge => None,
                // The server, which alone knows the login, has applied `admit_login`.
                Caller::Forward => {
                    return Decision {
                        is_allowed: true,
                        reason: Reason::NoPolicy,
                        would_deny: None,
                    };
                }
            },
            service: self.workload(call.service, call.local_address),
            includes_dry_runs: false,
        };
        let reason = judge.reason(authorizations.clone());
        let has_dry_run = || {
            self.default.dry_run
                || authorizations.clone().any(|it| it.dry_run)
                || self.segments.iter().any(|it| it.dry_run)
        };
        let mut would_deny = None;
        if reason.allows() && has_dry_run() {
            judge.includes_dry_runs = true;
            would_deny = Some(judge.reason(authorizations)).filter(|it| !it.allows());
        }
        Decision {
            is_allowed: reason.allows(),
            reason,
            would_deny,
        }
    }

    /// The Authorizations that cover `service`: its own, then those of its namespace.
    pub fn authorizations(
        &self,
        service: &ResourceName,
    ) -> impl Iterator<Item = &Authorization> + Clone + use<'_> {
        let own = self.by_service.get(service).map_or(&[][..], Vec::as_slice);
        let shared = self.by_namespace.get(&service.namespace);
        let shared = shared.map_or(&[][..], Vec::as_slice);
        own.iter().chain(shared).map(|it| &**it)
    }

    /// Whether a policy that is not in a dry run decides who may call `service`.
    pub fn restricts(&self, service: &ResourceName) -> bool {
        (self.default.default == DefaultAction::Deny && !self.default.dry_run)
            || self.authorizations(service).any(|it| !it.dry_run)
            || self.segments_of(service).any(|it| !it.dry_run)
    }

    /// The Segments that `service` is a member of, on at least the nodes in their `networks`.
    pub fn segments_of<'a>(
        &'a self,
        service: &'a ResourceName,
    ) -> impl Iterator<Item = &'a Segment> {
        let labels = self.labels.get(service);
        let segments = self.segments.iter().map(|it| &**it);
        segments.filter(move |segment| segment.selects(&service.namespace, labels))
    }

    /// Records the labels by which Segments select this Service.
    pub fn set_labels(&mut self, service: ResourceName, labels: &BTreeMap<String, String>) {
        self.labels.insert(service, labels.into());
    }

    /// The mesh's default for services without an Authorization.
    pub fn mesh_default(&self) -> DefaultAuthorizationSpec {
        self.default
    }

    /// Replaces one version of an Authorization with the next. Either may be absent.
    pub(crate) fn replace(&mut self, old: Option<&Authorization>, new: Option<Arc<Authorization>>) {
        if let Some(old) = old {
            match &old.service {
                Some(service) => remove(&mut self.by_service, service, old),
                None => remove(&mut self.by_namespace, &old.name.namespace, old),
            }
        }
        if let Some(new) = new {
            let list = match &new.service {
                Some(service) => self.by_service.entry(service.clone()).or_default(),
                None => {
                    let namespace = new.name.namespace.clone();
                    self.by_namespace.entry(namespace).or_default()
                }
            };
            list.insert(list.partition_point(|it| it.name < new.name), new);
        }
    }

    /// `None` in a mesh without segments, which saves looking up the labels.
    fn workload<'a>(&'a self, service: &'a ResourceName, address: IpAddr) -> Option<Workload<'a>> {
        (!self.segments.is_empty()).then(|| Workload {
            namespace: &service.namespace,
            labels: self.labels.get(service),
            address,
        })
    }
}

fn remove<K: Ord + Clone>(
    lists: &mut OrdMap<K, Vec<Arc<Authorization>>>,
    key: &K,
    old: &Authorization,
) {
    if let Some(list) = lists.get_mut(key) {
        list.retain(|it| it.name != old.name);
        if list.is_empty() {
            lists.remove(key);
        }
    }
}

/// One evaluation of a call.
struct Judge<'p, 'c> {
    policy: &'p Policy,
    call: &'c Call<'c>,
    caller: Option<Workload<'c>>,
    service: Option<Workload<'c>>,
    includes_dry_runs: bool,
}

impl<'p> Judge<'p, '_> {
    fn reason(&self, covering: impl Iterator<Item = &'p Authorization> + Clone) -> Reason<'p> {
        let mut covering = covering.filter(|it| self.counts(it.dry_run));
        let mut deny = covering.clone().flat_map(|it| &it.deny);
        if let Some(rule) = deny.find(|rule| self.matches(rule, true)) {
            return Reason::DenyRule(rule);
        }
        let crossed = self.crossed_segment();
        let mut allow = covering.clone().flat_map(|it| &it.allow);
        if let Some(rule) = allow.find(|rule| self.matches(rule, crossed.is_none())) {
            return Reason::AllowRule(rule);
        }
        let DefaultAuthorizationSpec { default, dry_run } = self.policy.default;
        match (crossed, covering.next()) {
            (Some(segment), _) => Reason::Segment(segment),
            (None, Some(authorization)) => Reason::NoRuleMatches(authorization),
            _ if default == DefaultAction::Deny && self.counts(dry_run) => Reason::MeshDefault,
            _ => Reason::NoPolicy,
        }
    }

    fn counts(&self, is_dry_run: bool) -> bool {
        self.includes_dry_runs || !is_dry_run
    }

    fn matches(&self, rule: &Rule, accepts_wildcard: bool) -> bool {
        ((accepts_wildcard && rule.has_wildcard()) || rule.names(self.call.caller, self.caller))
            && rule.matches_port(self.call.port)
            && rule.matches_request(self.call.request)
    }

    /// The first segment that contains exactly one end of the call. Sharing another segment does
    /// not help, so a new Segment never opens an existing one.
    fn crossed_segment(&self) -> Option<&'p Segment> {
        let segments = self.policy.segments.iter().map(|it| &**it);
        segments.filter(|it| self.counts(it.dry_run)).find(|it| {
            let contains = |end: Option<Workload<'_>>| end.is_some_and(|end| it.contains(end));
            contains(self.caller) != contains(self.service)
        })
    }
}
