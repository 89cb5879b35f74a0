//! The `Authorization` kind: which callers may call a service, and how.

pub(crate) mod call;
pub(crate) mod decision;
pub(crate) mod login;
pub(crate) mod pattern;
pub(crate) mod rule;

use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Kind, ResourceKind, Spec};
use crate::kind::context::CompileContext;
use crate::kind::dependency::Dependency;
use crate::kind::resource::{Metadata, Resource, ResourceId};
use crate::validation::Validator;
use crate::value::is_default;
use crate::value::name::{Name, ResourceName};
use rule::{CallRuleSpec, Effect, Rule};

/// The maximum length of `allow` and of `deny`. Every rule may be evaluated for every call.
pub const RULES_MAX: usize = 1000;

/// Which callers may call a service. A service that an Authorization covers accepts a call only if
/// it matches an `allow` rule and no `deny` rule, of all the Authorizations that cover the service.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AuthorizationSpec {
    /// The Service that this covers, in the same namespace.
    ///
    /// Default: every Service of the namespace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<Name>,
    /// The calls to allow.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allow: Vec<CallRuleSpec>,
    /// The calls to deny, even if a rule allows them.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub deny: Vec<CallRuleSpec>,
    /// Only logs and counts the calls that would be denied. The rules are not enforced.
    ///
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub dry_run: bool,
}

impl AuthorizationSpec {
    /// A deny rule would silently stop applying if its port were misspelt or renamed.
    fn check_ports(&self, service: &Resource) -> Option<String> {
        let Spec::Service(spec) = &service.spec else {
            return None;
        };
        self.rules().find_map(|(effect, index, rule)| {
            let mut ports = rule.ports.iter().flatten();
            let port = ports.find(|it| spec.find_port(Some(it)).is_none())?;
            let id = service.id();
            Some(format!(
                "{id} has no port `{port}`; add it there, or remove it from {effect}[{index}]"
            ))
        })
    }

    /// Every rule, with its list and its index there.
    pub(crate) fn rules(&self) -> impl Iterator<Item = (Effect, usize, &CallRuleSpec)> {
        let lists = [(Effect::Deny, &self.deny), (Effect::Allow, &self.allow)];
        lists.into_iter().flat_map(|(effect, rules)| {
            let rules = rules.iter().enumerate();
            rules.map(move |(index, rule)| (effect, index, rule))
        })
    }
}

impl ResourceKind for AuthorizationSpec {
    const KIND: Kind = Kind::Authorization;
    type Compiled = Authorization;

    fn validate(&self, metadata: &Metadata, at: Validator<'_>) {
        let Self {
            service: _,
            allow,
            deny,
            dry_run: _,
        } = self;
        at.field("nodes").reject_if(
            metadata.nodes.is_some(),
            "an Authorization applies wherever its service runs; remove `nodes`",
        );
        for (field, rules) in [("allow", allow), ("deny", deny)] {
            let at = at.field(field);
            at.max_entries(rules.len(), RULES_MAX, "list several callers in one rule");
            for (index, rule) in rules.iter().enumerate() {
                rule.validate(at.item(index));
            }
        }
    }

    /// Callers are not among them, so that a rule cannot keep another namespace from deleting its
    /// Service. An unknown caller is a warning.
    fn references(&self, namespace: &Arc<str>) -> Vec<Dependency<'_>> {
        let mut references = Vec::from_iter(self.service.as_ref().map(|service| {
            Dependency {
                target: ResourceId {
                    kind: Kind::Service,
                    name: service.within(namespace),
                },
                written: service,
                path: "service".to_owned(),
                is_namespace_local: true,
                rules: Vec::new(),
            }
            .require(|_, service| self.check_ports(service))
        }));
        for (effect, index, rule) in self.rules() {
            references.extend(rule.references(effect, index));
        }
        references
    }

    fn compile(&self, context: &CompileContext<'_>) -> Option<Authorization> {
        let Self {
            service,
            allow,
            deny,
            dry_run,
        } = self;
        let compile = |effect, rules: &[CallRuleSpec]| -> Option<Box<[Rule]>> {
            let rules = rules.iter().enumerate();
            rules
                .map(|(index, rule)| rule.compile(effect, index, context))
                .collect()
        };
        let id = context.resource.id();
        Some(Authorization {
            service: service.as_ref().map(|it| it.within(&id.name.namespace)),
            allow: compile(Effect::Allow, allow)?,
            deny: compile(Effect::Deny, deny)?,
            dry_run: *dry_run,
            denial: format!("{id}: no allow rule matches").into(),
            name: id.name,
        })
    }
}

/// The compiled form of [`AuthorizationSpec`].
#[derive(Debug)]
pub struct Authorization {
    /// The namespace and name.
    pub name: ResourceName,
    /// The Service that this covers; `None` for all of the namespace.
    pub service: Option<ResourceName>,
    /// The calls to allow.
    pub allow: Box<[Rule]>,
    /// The calls to deny.
    pub deny: Box<[Rule]>,
    /// Denials are only logged and counted.
    pub dry_run: bool,
    /// The reason that is logged for a call that matches no rule.
    denial: Box<str>,
}
