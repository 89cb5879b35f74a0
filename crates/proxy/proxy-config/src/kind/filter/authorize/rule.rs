//! One rule of the `authorize` filter.

use std::collections::BTreeMap;
use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::identity::IdentityPattern;
use crate::matching::conditions::Conditions;
use crate::matching::spec::{HeaderSpec, MatchSpec, QuerySpec};
use crate::validation::Validator;
use crate::value::http::{GrpcName, Method, PathText};
use crate::value::name::Name;
use crate::value::network::{Network, NetworkSet};
use crate::value::pattern::{PathTemplate, Pattern};

/// A rule matches a request that meets all its conditions. `{}` matches every request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "AuthorizeRuleSpec")]
pub struct RuleSpec {
    /// The name in the access log.
    ///
    /// Default: the rule's position, such as `deny[0]`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<Name>,
    /// The client's address, as trusted proxies report it, must be in one of these ranges.
    ///
    /// Default: any address.
    #[serde(default, alias = "cidrs", skip_serializing_if = "Option::is_none")]
    pub client_ips: Option<Vec<Network>>,
    /// The client's verified certificate must have one of these identities.
    ///
    /// Default: any client, with or without a certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub identities: Option<Vec<IdentityPattern>>,
    /// The token that an earlier `jwt` filter verified must have each of these claims, with the given
    /// value or one of a list of values. A claim that is a list needs to contain the value, and so do
    /// the space-separated `scope` and `scp`. `a.b` names a nested claim.
    ///
    /// Default: any request, with or without a token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claims: Option<BTreeMap<String, Value>>,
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
    /// The path must be this or below it, on whole segments.
    ///
    /// Default: any path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path_prefix: Option<PathText>,
    /// The path must match this template, as for a route.
    ///
    /// Default: any path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path_template: Option<PathTemplate>,
    /// The whole path must match this regular expression (RE2 syntax).
    ///
    /// Default: any path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path_regex: Option<Box<Pattern>>,
    /// The path must be that of this gRPC method (`package.Service/Method`) or service, whatever the
    /// content type.
    ///
    /// Default: any path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grpc: Option<GrpcName>,
    /// Header conditions, as for a route.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub headers: Option<Vec<HeaderSpec>>,
    /// Query parameter conditions, as for a route.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub query: Option<Vec<QuerySpec>>,
    /// The rule does not match a request that meets all of these conditions.
    ///
    /// Default: no exception.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unless: Option<Box<Self>>,
}

impl RuleSpec {
    pub(crate) fn validate(&self, at: Validator<'_>) {
        for (field, length) in [
            ("client_ips", self.client_ips.as_ref().map(Vec::len)),
            ("identities", self.identities.as_ref().map(Vec::len)),
            ("claims", self.claims.as_ref().map(BTreeMap::len)),
            ("methods", self.methods.as_ref().map(Vec::len)),
            ("headers", self.headers.as_ref().map(Vec::len)),
            ("query", self.query.as_ref().map(Vec::len)),
        ] {
            at.field(field).reject_if(
                length == Some(0),
                "the condition is empty; add a value, or remove the condition or its rule",
            );
        }
        for (name, value) in self.claims.iter().flatten() {
            at.field("claims").field(name).reject_if(
                name.is_empty() || claim_values(value).is_none(),
                "invalid claim condition; write `name: value` or `name: [value, …]`, and `a.b` for \
                 a nested claim",
            );
        }
        self.request_conditions().validate(at);
        if let Some(unless) = &self.unless {
            let at = at.field("unless");
            at.reject_if(
                unless.name.is_some() || unless.unless.is_some(),
                "an exception has only conditions; remove `name` and `unless` from it",
            );
            at.reject_if(
                !unless.has_conditions(),
                "the exception covers every request; add a condition, or remove it",
            );
            unless.validate(at);
        }
    }

    pub(crate) fn has_conditions(&self) -> bool {
        self.client_ips.is_some() || self.unless.is_some() || self.needs_request()
    }

    pub(crate) fn uses_claims(&self) -> bool {
        self.claims.is_some() || self.unless.as_deref().is_some_and(Self::uses_claims)
    }

    /// Whether any condition is about more than the client's address.
    pub(super) fn needs_request(&self) -> bool {
        self.identities.is_some()
            || self.claims.is_some()
            || self.request_conditions() != MatchSpec::default()
            || self.unless.as_deref().is_some_and(Self::needs_request)
    }

    /// The rule that the filter evaluates.
    pub fn compile(&self) -> Rule {
        let claim = |(name, value): (&String, &Value)| ClaimCondition {
            name: name.as_str().into(),
            values: claim_values(value).unwrap_or_default(),
        };
        // A client could evade a `deny` rule by sending the call with another content type.
        let request = Conditions {
            grpc: false,
            ..self.request_conditions().compile()
        };
        Rule {
            client_ips: self.client_ips.as_deref().map(NetworkSet::new),
            identities: self.identities.as_deref().map(Box::from),
            claims: self.claims.iter().flatten().map(claim).collect(),
            request: (request != Conditions::default()).then_some(request),
            unless: self.unless.as_ref().map(|spec| Box::new(spec.compile())),
        }
    }

    pub(crate) fn request_conditions(&self) -> MatchSpec {
        MatchSpec {
            path_prefix: self.path_prefix.clone(),
            path: self.path.clone(),
            path_template: self.path_template.clone(),
            path_regex: self.path_regex.clone(),
            grpc: self.grpc.clone(),
            methods: self.methods.as_deref().unwrap_or_default().into(),
            headers: self.headers.as_deref().unwrap_or_default().into(),
            query: self.query.as_deref().unwrap_or_default().into(),
            // A rule checks them itself, because it also applies to connections.
            client_ips: None,
            parts: Box::default(),
        }
    }
}

/// The texts of a scalar or a list of scalars; `None` for anything else.
fn claim_values(value: &Value) -> Option<Box<[Box<str>]>> {
    let text = |value: &Value| match value {
        Value::String(text) => Some(text.as_str().into()),
        Value::Bool(_) | Value::Number(_) => Some(value.to_string().into()),
        Value::Null | Value::Array(_) | Value::Object(_) => None,
    };
    match value {
        Value::Array(values) if !values.is_empty() => values.iter().map(text).collect(),
        value => Some([text(value)?].into()),
    }
}

/// The compiled form of [`RuleSpec`]. A condition that is `None` or empty always holds.
#[derive(Debug, PartialEq, Eq)]
pub struct Rule {
    /// The ranges of the client's address.
    pub client_ips: Option<NetworkSet>,
    /// The identities, of which the client's certificate must have one.
    pub identities: Option<Box<[IdentityPattern]>>,
    /// The claims, all of which the token must have.
    pub claims: Box<[ClaimCondition]>,
    /// The conditions on the method, path, headers and query.
    pub request: Option<Conditions>,
    /// The exception.
    pub unless: Option<Box<Self>>,
}

/// A claim and its accepted values.
#[derive(Debug, PartialEq, Eq)]
pub struct ClaimCondition {
    /// The claim's name.
    pub name: Box<str>,
    /// Numbers and booleans are compared in their JSON spelling.
    pub values: Box<[Box<str>]>,
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut parts = Vec::new();
        parts.extend(self.client_ips.iter().map(|set| format!("client in {set}")));
        if let Some(identities) = &self.identities {
            let names: Vec<_> = identities.iter().map(ToString::to_string).collect();
            parts.push(format!("identity {}", names.join(" or ")));
        }
        for ClaimCondition { name, values } in &self.claims {
            let values: Vec<_> = values.iter().map(|value| format!("{value:?}")).collect();
            let name = name.escape_debug();
            parts.push(format!("claim {name} is {}", values.join(" or ")));
        }
        parts.extend(self.request.iter().map(ToString::to_string));
        parts.extend(self.unless.iter().map(|rule| format!("unless {rule}")));
        match parts.is_empty() {
            true => f.write_str("any request"),
            false => f.write_str(&parts.join(", ")),
        }
    }
}
