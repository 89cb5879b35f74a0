//! Header mutations, which listeners, virtual hosts, routes and clusters all configure alike.

pub(crate) mod secret;
pub(crate) mod template;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use http_head::HeaderList;
use schemars::JsonSchema;
use secret::{HeaderSecretSpec, OrSecret, SecretHeader};
use serde::{Deserialize, Deserializer, Serialize};
use template::{HeaderTemplate, Variable};

use crate::policy::tls::SecretLookup;
use crate::validation::Validator;
use crate::value::http::HeaderName;

/// The maximum number of mutations of a request or a response at one level.
const MUTATIONS_MAX: usize = 64;
/// Headers that the config cannot change: framing headers, hop-by-hop headers, and those that the
/// proxy writes itself.
const RESERVED: [&str; 18] = [
    "connection",
    "content-length",
    "date",
    "expect",
    "http2-settings",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
    "x-envoy-original-path",
    "x-forwarded-for",
    "x-forwarded-proto",
    "x-request-id",
    "host",
];

/// Header mutations. They are applied in the order listener, virtual host, route, cluster, so the
/// most specific level wins (like Envoy with `most_specific_header_mutations_wins`).
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct HeadersSpec {
    /// Mutations of requests before they are forwarded. Routes match the headers that the client
    /// sent. `set` can replace `x-forwarded-for` and `x-forwarded-proto`, and an `add` of
    /// `x-forwarded-for` takes the place of the peer's address at the end of that list.
    ///
    /// Default: none.
    #[serde(
        default,
        deserialize_with = "unless_empty",
        skip_serializing_if = "Option::is_none"
    )]
    pub request: Option<Box<HeaderEditsSpec>>,
    /// Mutations of responses before they are sent to the client. They also apply to local replies
    /// once a route has matched. Those of a Listener apply even if no route matches.
    ///
    /// Default: none.
    #[serde(
        default,
        deserialize_with = "unless_empty",
        skip_serializing_if = "Option::is_none"
    )]
    pub response: Option<Box<HeaderEditsSpec>>,
    /// Further mutations of responses with a status below 400, applied after `response`. Use it for
    /// `cache-control`, so that errors are not cached.
    ///
    /// Default: none.
    #[serde(
        default,
        deserialize_with = "unless_empty",
        skip_serializing_if = "Option::is_none"
    )]
    pub response_on_success: Option<Box<HeaderEditsSpec>>,
}

/// Reads `{}` as `None`, which saves the allocation.
fn unless_empty<'de, D: Deserializer<'de>>(
    from: D,
) -> Result<Option<Box<HeaderEditsSpec>>, D::Error> {
    let edits = Option::<Box<HeaderEditsSpec>>::deserialize(from)?;
    Ok(edits.filter(|edits| **edits != HeaderEditsSpec::default()))
}

/// The mutations of a request or response. They are applied in the order `remove`, `set`, `add`,
/// `add_if_absent`, and by name within each map. If a value with variables expands to nothing or to
/// more than 8 KiB, `set` removes the header and the others add nothing.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct HeaderEditsSpec {
    /// Headers to remove.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub remove: Vec<HeaderName>,
    /// Headers to set, replacing any existing values.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub set: BTreeMap<HeaderName, OrSecret<HeaderTemplate>>,
    /// Headers to append to any existing values.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub add: BTreeMap<HeaderName, OrSecret<HeaderTemplate>>,
    /// Headers to set only if they are absent.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub add_if_absent: BTreeMap<HeaderName, OrSecret<HeaderTemplate>>,
}

impl HeadersSpec {
    pub(crate) fn validate(&self, at: Validator<'_>) {
        let Self {
            request,
            response,
            response_on_success,
        } = self;
        let responses = [
            ("response", response),
            ("response_on_success", response_on_success),
        ];
        for (side, edits) in [("request", request)].into_iter().chain(responses) {
            if let Some(edits) = edits {
                edits.validate(side == "request", at.field(side));
            }
        }
        if let Some(edits) = request {
            edits.validate_request_values(at.field("request"));
        }
        let secrets = responses.map(|(side, edits)| edits.as_ref().map(|it| it.secrets(side)));
        for (path, _) in secrets.into_iter().flatten().flatten() {
            at.field(&path)
                .reject("a response would reveal the Secret to every client; use it in `request`");
        }
    }

    /// The values that come from Secrets, with their paths. `path` is that of this field.
    pub fn secrets(&self, path: impl fmt::Display) -> Vec<(String, &HeaderSecretSpec)> {
        match &self.request {
            Some(edits) => edits.secrets(format_args!("{path}.request")),
            None => Vec::new(),
        }
    }

    /// `None` if a reference is unresolved.
    pub(crate) fn compile(&self, secrets: &dyn SecretLookup) -> Option<HeaderChanges> {
        let Self {
            request,
            response,
            response_on_success,
        } = self;
        let compile = |edits: Option<&HeaderEditsSpec>| match edits {
            Some(edits) => edits.compile(secrets),
            None => Some(Box::default()),
        };
        Some(HeaderChanges {
            request: compile(request.as_deref())?,
            response: compile(response.as_deref())?,
            response_on_success: compile(response_on_success.as_deref())?,
        })
    }
}

impl HeaderEditsSpec {
    /// The fields that write values, with their names.
    pub(crate) fn writes(
        &self,
    ) -> [(
        &'static str,
        &BTreeMap<HeaderName, OrSecret<HeaderTemplate>>,
    ); 3] {
        let Self {
            remove: _,
            set,
            add,
            add_if_absent,
        } = self;
        [("set", set), ("add", add), ("add_if_absent", add_if_absent)]
    }

    pub(super) fn validate(&self, is_request: bool, at: Validator<'_>) {
        at.field("remove")
            .unique(self.remove.iter().map(HeaderName::as_str));
        for (index, name) in self.remove.iter().enumerate() {
            reject_reserved_header(name, at.field("remove").item(index));
        }
        let mut count = self.remove.len();
        for (field, values) in self.writes() {
            count += values.len();
            for name in values.keys() {
                if !(is_request && is_forwarding_edit(field, name)) {
                    reject_reserved_header(name, at.field(field).field(name.as_str()));
                }
            }
        }
        at.reject_if(
            count > MUTATIONS_MAX,
            format_args!("{count} mutations, more than the limit of {MUTATIONS_MAX}; remove some"),
        );
    }

    pub(super) fn secrets(&self, path: impl fmt::Display) -> Vec<(String, &HeaderSecretSpec)> {
        let mut all = Vec::new();
        for (field, values) in self.writes() {
            for (name, value) in values {
                all.extend(
                    value
                        .secret()
                        .map(|it| (format!("{path}.{field}.{name}"), it)),
                );
            }
        }
        all
    }

    fn validate_request_values(&self, at: Validator<'_>) {
        for (field, values) in self.writes() {
            let at = at.field(field);
            for (name, value) in values {
                let at = at.field(name.as_str());
                let value = match value {
                    OrSecret::Text(template) => template,
                    OrSecret::Secret(secret) => {
                        secret.validate(at);
                        continue;
                    }
                };
                at.reject_if(
                    field != "set" && value.uses_client_certificate(),
                    format_args!(
                        "`{field}` keeps the client's own value, which could pass for certificate \
                         data; use `set`"
                    ),
                );
                if let Some(variable) = value.response_only_variable() {
                    at.reject(format_args!(
                        "`%{variable}%` is only available in responses; use it in `response`"
                    ));
                }
            }
        }
    }

    /// Removals come first, so that a header can be removed and then added again.
    pub(super) fn compile(&self, secrets: &dyn SecretLookup) -> Option<Box<[HeaderChange]>> {
        let Self {
            remove,
            set,
            add,
            add_if_absent,
        } = self;
        let removed = remove.iter().filter_map(HeaderName::to_http);
        let mut changes: Vec<_> = removed.map(HeaderChange::Remove).collect();
        let mut push = |values: &BTreeMap<HeaderName, OrSecret<_>>, change: fn(_, _) -> _| {
            for (name, value) in values {
                let value = match value {
                    OrSecret::Text(template) => HeaderTemplate::clone(template),
                    OrSecret::Secret(spec) => HeaderTemplate::from_secret(spec.compile(secrets)?),
                };
                changes.extend(name.to_http().map(|name| change(name, value)));
            }
            Some(())
        };
        push(set, HeaderChange::Set)?;
        push(add, HeaderChange::Add)?;
        push(add_if_absent, HeaderChange::AddIfAbsent)?;
        Some(changes.into())
    }
}

/// Whether `field` of a request's mutations may write this reserved header.
fn is_forwarding_edit(field: &str, name: &HeaderName) -> bool {
    matches!(
        (field, name.as_str()),
        ("set" | "add", "x-forwarded-for") | ("set", "x-forwarded-proto")
    )
}

/// Rejects a header that the config is not allowed to change.
pub(crate) fn reject_reserved_header(name: &HeaderName, at: Validator<'_>) {
    match name.as_str() {
        "host" => at.reject("the host cannot be changed here; use `rewrite: { host: name }`"),
        name => at.reject_if(
            RESERVED.contains(&name),
            format_args!("`{name}` is managed by Skein; remove it"),
        ),
    }
}

/// The header mutations of one level: a listener, virtual host, route or cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HeaderChanges {
    /// Applied to requests before they are forwarded.
    pub request: Box<[HeaderChange]>,
    /// Applied to responses before they are sent to the client.
    pub response: Box<[HeaderChange]>,
    /// Applied after `response`, if the status is below 400.
    pub response_on_success: Box<[HeaderChange]>,
}

impl HeaderChanges {
    /// The mutations of a response with this status.
    pub fn of_response(&self, status: u16) -> impl Iterator<Item = &HeaderChange> {
        let on_success = self.response_on_success.iter();
        (self.response.iter()).chain(on_success.filter(move |_| status < 400))
    }

    /// The values that come from Secrets. A request must not be sent unless all are open.
    pub fn secrets(&self) -> impl Iterator<Item = &Arc<SecretHeader>> {
        self.request.iter().filter_map(|change| match change {
            HeaderChange::Remove(_) => None,
            HeaderChange::Set(_, value)
            | HeaderChange::Add(_, value)
            | HeaderChange::AddIfAbsent(_, value) => value.secret(),
        })
    }
}

/// One header mutation. The mutations of a level are applied in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HeaderChange {
    /// Removes the header.
    Remove(http::HeaderName),
    /// Replaces all values of the header.
    Set(http::HeaderName, HeaderTemplate),
    /// Appends a value.
    Add(http::HeaderName, HeaderTemplate),
    /// Sets the value if the header is absent.
    AddIfAbsent(http::HeaderName, HeaderTemplate),
}

impl HeaderChange {
    /// The header that is changed.
    pub fn name(&self) -> &http::HeaderName {
        match self {
            Self::Remove(name)
            | Self::Set(name, _)
            | Self::Add(name, _)
            | Self::AddIfAbsent(name, _) => name,
        }
    }

    /// Applies the mutation. `write_variable` appends the value of a variable.
    ///
    /// An empty value is not added. Setting one removes the header, so that a value from the client
    /// cannot pass for one from the config.
    pub fn apply(
        &self,
        headers: &mut HeaderList,
        write_variable: &dyn Fn(&Variable, &mut Vec<u8>),
    ) {
        match self {
            Self::Remove(name) => {
                headers.remove(name);
            }
            Self::Set(name, template) => match template.value(write_variable) {
                Some(value) => headers.insert(name, value),
                None => drop(headers.remove(name)),
            },
            Self::Add(name, template) => {
                if let Some(value) = template.value(write_variable) {
                    headers.append(name, value);
                }
            }
            Self::AddIfAbsent(name, template) => {
                if !headers.contains_key(name)
                    && let Some(value) = template.value(write_variable)
                {
                    headers.insert(name, value);
                }
            }
        }
    }
}

impl fmt::Display for HeaderChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Remove(name) => write!(f, "remove {name}"),
            Self::Set(name, value) => write!(f, "set {name}: {value}"),
            Self::Add(name, value) => write!(f, "add {name}: {value}"),
            Self::AddIfAbsent(name, value) => write!(f, "add {name}: {value} if absent"),
        }
    }
}
