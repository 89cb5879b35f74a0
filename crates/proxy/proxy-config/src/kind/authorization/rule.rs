//! One rule of an Authorization.

use std::fmt;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::call::CallRequest;
use super::pattern::{CallerPattern, DeniedPath, hides_dot_segment};
use crate::kind::Kind;
use crate::kind::context::CompileContext;
use crate::kind::dependency::Dependency;
use crate::kind::resource::ResourceId;
use crate::kind::segment::{Segment, SegmentSpec, Workload};
use crate::kind::service::caller::Caller;
use crate::kind::service::port::{CallPort, PortRef};
use crate::matching::conditions::PathCondition;
use crate::validation::Validator;
use crate::value::http::{Method, PathText};
use crate::value::name::{DEFAULT_NAMESPACE, Name, ResourceName};

/// A rule matches a call that meets all its conditions. It names callers with at most one of
/// `from`, `namespaces`, `segments` and `logins`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CallRuleSpec {
    /// The caller must be one of these. `*` does not allow a call across a Segment's boundary.
    ///
    /// Default: `["*"]`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<Vec<CallerPattern>>,
    /// The caller must be a service in one of these namespaces.
    ///
    /// Default: any caller.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespaces: Option<Vec<Name>>,
    /// The caller must be a member of one of these Segments.
    ///
    /// Default: any caller.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub segments: Option<Vec<Name>>,
    /// Matches `skein forward` connections from these logins. An `allow` rule matches only logins
    /// whose token set their name with `--label name=NAME`.
    ///
    /// Default: the rule matches no login.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub logins: Option<Vec<Name>>,
    /// The call must be for one of these ports of the Service. All unnamed ports lead to the same
    /// instance port, so listing one of them matches them all.
    ///
    /// Default: any port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ports: Option<Vec<PortRef>>,
    /// The method must be one of these.
    ///
    /// Default: any method.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub methods: Option<Vec<Method>>,
    /// The path must be exactly this.
    ///
    /// Default: any path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<PathText>,
    /// The path must be this or below it, on whole segments: `/v1` does not match `/v1admin`.
    ///
    /// Default: any path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path_prefix: Option<PathText>,
}

/// What a rule does to the calls that it matches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Effect {
    Allow,
    Deny,
}

impl fmt::Display for Effect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Allow => "allow",
            Self::Deny => "deny",
        })
    }
}

impl CallRuleSpec {
    pub(super) fn validate(&self, at: Validator<'_>) {
        let Self {
            from,
            namespaces,
            segments,
            logins,
            ports,
            methods,
            path,
            path_prefix,
        } = self;
        at.reject_if(
            *self == Self::default(),
            "the rule has no conditions; write `from: [\"*\"]` to match every caller",
        );
        at.at_most_one(&[
            ("from", from.is_some()),
            ("namespaces", namespaces.is_some()),
            ("segments", segments.is_some()),
            ("logins", logins.is_some()),
        ]);
        at.reject_if(
            logins.is_some() && self.needs_request(),
            "a login forwards whole connections; remove the conditions on methods and paths",
        );
        at.at_most_one(&[
            ("path", path.is_some()),
            ("path_prefix", path_prefix.is_some()),
        ]);
        validate_list(from.as_deref(), at.field("from"));
        validate_list(namespaces.as_deref(), at.field("namespaces"));
        validate_list(segments.as_deref(), at.field("segments"));
        validate_list(logins.as_deref(), at.field("logins"));
        validate_list(ports.as_deref(), at.field("ports"));
        validate_list(methods.as_deref(), at.field("methods"));
        for (index, method) in methods.iter().flatten().enumerate() {
            at.field("methods").item(index).reject_if(
                method.as_str() == "*",
                "`*` is not a wildcard here; remove `methods` to match every method",
            );
        }
        for (field, path) in [("path", path), ("path_prefix", path_prefix)] {
            at.field(field).reject_if(
                path.as_ref().is_some_and(|it| it.as_str().contains('*')),
                "`*` is not a wildcard here; `path_prefix: /v1` matches everything below /v1",
            );
        }
    }

    pub(crate) fn covers_port(&self, port: CallPort<'_>) -> bool {
        self.ports
            .as_ref()
            .is_none_or(|listed| listed.iter().any(|it| it.matches(port)))
    }

    /// Whether the rule has a condition on the method or the path.
    pub(crate) fn needs_request(&self) -> bool {
        self.methods.is_some() || self.path.is_some() || self.path_prefix.is_some()
    }

    pub(super) fn references(
        &self,
        effect: Effect,
        index: usize,
    ) -> impl Iterator<Item = Dependency<'_>> {
        let segments = self.segments.iter().flatten().enumerate();
        segments.map(move |(position, segment)| Dependency {
            target: ResourceId {
                kind: Kind::Segment,
                name: segment_name(segment),
            },
            written: segment,
            path: format!("{effect}[{index}].segments[{position}]"),
            is_namespace_local: false,
            rules: Vec::new(),
        })
    }

    pub(super) fn compile(
        &self,
        effect: Effect,
        index: usize,
        context: &CompileContext<'_>,
    ) -> Option<Rule> {
        let Self {
            from,
            namespaces,
            segments,
            logins,
            ports: _,
            methods,
            path,
            path_prefix,
        } = self;
        let namespace = context.resource.namespace();
        let mut callers = Callers {
            is_any: from.is_none()
                && namespaces.is_none()
                && segments.is_none()
                && logins.is_none(),
            namespaces: namespaces.clone().unwrap_or_default(),
            ..Callers::default()
        };
        for pattern in from.iter().flatten() {
            match pattern {
                CallerPattern::Any => callers.is_any = true,
                CallerPattern::Edge => callers.has_edge = true,
                CallerPattern::Namespace(name) => callers.namespaces.push(name.clone()),
                CallerPattern::Service(service) => {
                    callers.services.push(service.resolve(namespace))
                }
            }
        }
        callers.services.sort();
        for name in segments.iter().flatten() {
            let segment = context.outputs.get::<SegmentSpec>(&segment_name(name))?;
            callers.segments.push(segment);
        }
        let is_prefix = path_prefix.is_some();
        let path = path.as_ref().or(path_prefix.as_ref()).map(PathText::as_str);
        Some(Rule {
            name: format!("{} {effect}[{index}]", context.resource.id()).into(),
            authorization: context.resource.id().name,
            spec: self.clone(),
            callers,
            methods: methods.as_deref().map(Box::from),
            path: path.map(|path| match (effect, is_prefix) {
                (Effect::Deny, _) => PathMatcher::Denied(DeniedPath::new(path, is_prefix)),
                (Effect::Allow, true) => PathMatcher::Allowed(PathCondition::Prefix(path.into())),
                (Effect::Allow, false) => PathMatcher::Allowed(PathCondition::Exact(path.into())),
            }),
            effect,
        })
    }
}

fn validate_list<T: fmt::Display>(list: Option<&[T]>, at: Validator<'_>) {
    let Some(list) = list else { return };
    at.reject_if(
        list.is_empty(),
        "the condition is empty; add a value, or remove the condition or its rule",
    );
    at.unique(list.iter().map(ToString::to_string));
}

fn segment_name(name: &Name) -> ResourceName {
    name.within(&DEFAULT_NAMESPACE.into())
}

/// The compiled form of [`CallRuleSpec`]. It is displayed as its conditions.
#[derive(Debug)]
pub struct Rule {
    /// The resource and the rule's position in it, such as `Authorization/api allow[0]`.
    pub name: Box<str>,
    /// The Authorization that has the rule.
    pub(super) authorization: ResourceName,
    spec: CallRuleSpec,
    effect: Effect,
    callers: Callers,
    methods: Option<Box<[Method]>>,
    path: Option<PathMatcher>,
}

#[derive(Debug, Default)]
struct Callers {
    is_any: bool,
    has_edge: bool,
    /// Sorted.
    services: Vec<ResourceName>,
    namespaces: Vec<Name>,
    segments: Vec<Arc<Segment>>,
}

#[derive(Debug)]
enum PathMatcher {
    Allowed(PathCondition),
    Denied(DeniedPath),
}

impl Rule {
    /// Whether the rule is about every caller.
    pub fn has_wildcard(&self) -> bool {
        self.callers.is_any
    }

    /// Whether the rule names the caller, its namespace or one of its segments. The edge has no
    /// `workload`.
    pub(super) fn names(&self, caller: &Caller, workload: Option<Workload<'_>>) -> bool {
        let callers = &self.callers;
        let Caller::Service(service) = caller else {
            return callers.has_edge;
        };
        let is_own = |namespace: &Name| namespace.as_str() == &*service.namespace;
        callers.services.binary_search(service).is_ok()
            || callers.namespaces.iter().any(is_own)
            || workload.is_some_and(|it| callers.segments.iter().any(|group| group.contains(it)))
    }

    pub(super) fn names_login(&self, name: &str) -> bool {
        self.spec
            .logins
            .iter()
            .flatten()
            .any(|it| it.as_str() == name)
    }

    pub(super) fn matches_port(&self, port: CallPort<'_>) -> bool {
        self.spec.covers_port(port)
    }

    /// Whether the conditions on the method and the path hold. Where that is in doubt, because the
    /// call is a TCP connection or is spelled unusually, they hold for deny rules only.
    pub(super) fn matches_request(&self, request: Option<CallRequest<'_>>) -> bool {
        let Some(CallRequest { method, path }) = request else {
            return self.effect == Effect::Deny || !self.spec.needs_request();
        };
        let is_method = |listed: &Method| match self.effect {
            Effect::Allow => listed.as_str() == method,
            Effect::Deny => listed.as_str().eq_ignore_ascii_case(method),
        };
        let mut methods = self.methods.iter();
        methods.all(|listed| listed.iter().any(is_method))
            && match &self.path {
                None => true,
                Some(_) if hides_dot_segment(path) => self.effect == Effect::Deny,
                Some(PathMatcher::Allowed(condition)) => condition.matches(path),
                Some(PathMatcher::Denied(denied)) => denied.matches(path),
            }
    }
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let CallRuleSpec {
            from,
            namespaces,
            segments,
            logins,
            ports,
            methods,
            path,
            path_prefix,
        } = &self.spec;
        let conditions = [
            from.as_deref().map(|it| listed("from", it)),
            namespaces.as_deref().map(|it| listed("namespaces", it)),
            segments.as_deref().map(|it| listed("segments", it)),
            logins.as_deref().map(|it| listed("logins", it)),
            ports.as_deref().map(|it| listed("ports", it)),
            methods.as_deref().map(|it| listed("methods", it)),
            path.as_ref().map(|it| format!("path: {it}")),
            path_prefix.as_ref().map(|it| format!("path_prefix: {it}")),
        ];
        let conditions: Vec<_> = conditions.into_iter().flatten().collect();
        f.write_str(&conditions.join(", "))
    }
}

fn listed<T: fmt::Display>(field: &str, values: &[T]) -> String {
    const LISTED_MAX: usize = 8;
    let mut texts: Vec<_> = values.iter().take(LISTED_MAX).map(T::to_string).collect();
    if values.len() > LISTED_MAX {
        texts.push(format!("{} more", values.len() - LISTED_MAX));
    }
    format!("{field}: [{}]", texts.join(", "))
}
