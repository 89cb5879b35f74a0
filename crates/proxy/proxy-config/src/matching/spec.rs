//! The `match` field of a route: its spec, validation and compilation.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::matching::conditions::{Conditions, PathCondition};
use crate::matching::parts::PartSpec;
use crate::matching::value::{HeaderCondition, QueryCondition, ValueCondition};
use crate::validation::{Validator, exactly_one};
use crate::value::http::{GrpcName, HeaderName, Method, PathText};
use crate::value::is_default;
use crate::value::network::{Network, NetworkSet};
use crate::value::pattern::{PathTemplate, Pattern};

/// The maximum length of a query parameter's name, and of the text in a condition.
const TEXT_BYTES_MAX: usize = 4096;

/// The conditions of a route, all of which must be met. At most one of the four path fields and
/// `grpc` may be set.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct MatchSpec {
    /// Matches this path and everything below it, on whole segments: `/api` matches `/api` and
    /// `/api/x`, but not `/apis`.
    ///
    /// Default: any path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path_prefix: Option<PathText>,
    /// Matches exactly this path.
    ///
    /// Default: any path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<PathText>,
    /// Matches a template such as `/users/{id}/files/{*rest}`. `{id}` is one non-empty segment, and
    /// `{*rest}` is the non-empty remainder.
    ///
    /// Default: any path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path_template: Option<PathTemplate>,
    /// The whole path must match this regular expression (RE2 syntax).
    ///
    /// Default: any path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path_regex: Option<Box<Pattern>>,
    /// Matches gRPC calls, recognized by their content type, to this method
    /// (`package.Service/Method`) or service (`package.Service`).
    ///
    /// Default: any request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grpc: Option<GrpcName>,
    /// The method must be one of these.
    ///
    /// Default: any method.
    #[serde(default, skip_serializing_if = "<[_]>::is_empty")]
    pub methods: Box<[Method]>,
    /// Header conditions. Two headers are always present, with the values that the upstream
    /// receives: `host` is the request's authority, and `x-forwarded-proto` is the client's scheme
    /// or the value from a trusted proxy.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "<[_]>::is_empty")]
    pub headers: Box<[HeaderSpec]>,
    /// Query parameter conditions.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "<[_]>::is_empty")]
    pub query: Box<[QuerySpec]>,
    /// The client's address, as trusted proxies report it, must be in one of these ranges.
    ///
    /// Default: any address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_ips: Option<Box<[Network]>>,
    /// Conditions on the request as it was received, which `skein import nginx` writes. They see the
    /// forwarded headers of any client, so prefer `client_ips` and `headers`.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "<[_]>::is_empty")]
    pub parts: Box<[PartSpec]>,
}

/// A condition on one header: exactly one of `exact`, `prefix`, `suffix`, `contains`, `regex` and
/// `present`. The values of a repeated header are joined by `, `.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct HeaderSpec {
    /// The header's name.
    pub name: HeaderName,
    /// The value must equal this.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exact: Option<String>,
    /// The value must start with this.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefix: Option<String>,
    /// The value must end with this.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub suffix: Option<String>,
    /// The value must contain this.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub contains: Option<String>,
    /// The whole value must match this regular expression (RE2 syntax).
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub regex: Option<Pattern>,
    /// `true`: the header must be present, with any value.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub present: Option<bool>,
    /// Inverts the condition: the header must be present with a value that does not match. With
    /// `present`, it must be absent.
    ///
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub invert: bool,
}

/// A condition on one query parameter: exactly one of `exact`, `prefix`, `regex` and `present`.
/// Names and values are decoded (`%41`, `+`). Only the first value of a repeated parameter is used.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct QuerySpec {
    /// The parameter's name.
    pub name: String,
    /// The value must equal this.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exact: Option<String>,
    /// The value must start with this.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefix: Option<String>,
    /// The whole value must match this regular expression (RE2 syntax).
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub regex: Option<Pattern>,
    /// `true`: the parameter must be present, with or without a value.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub present: Option<bool>,
}

impl MatchSpec {
    pub(crate) fn validate(&self, at: Validator<'_>) {
        let Self {
            path_prefix,
            path,
            path_template,
            path_regex,
            grpc,
            methods,
            headers,
            query,
            client_ips,
            parts,
        } = self;
        at.at_most_one(&[
            ("path", path.is_some()),
            ("path_prefix", path_prefix.is_some()),
            ("path_template", path_template.is_some()),
            ("path_regex", path_regex.is_some()),
            ("grpc", grpc.is_some()),
        ]);
        self.warn_of_wildcards(at);
        at.field("client_ips").reject_if(
            client_ips.as_ref().is_some_and(|it| it.is_empty()),
            "no client can match an empty list; add a range such as 10.0.0.0/8, or remove it",
        );
        at.field("methods").unique(methods);
        for (index, part) in parts.iter().enumerate() {
            part.validate(at.field("parts").item(index));
        }
        for (index, header) in headers.iter().enumerate() {
            let at = at.field("headers").item(index);
            header.validate(at);
            if headers[..index].contains(header) {
                at.reject_duplicate(&header.name);
            }
        }
        for (index, parameter) in query.iter().enumerate() {
            let at = at.field("query").item(index);
            parameter.validate(at);
            if query[..index].contains(parameter) {
                at.reject_duplicate(&parameter.name);
            }
        }
    }

    fn warn_of_wildcards(&self, at: Validator<'_>) {
        for (field, text) in self.false_wildcards() {
            at.field(field).warn_if(true, text);
        }
    }

    /// The wildcards of shells and web frameworks are ordinary characters here. Returns each field that
    /// has one, with the problem and its remedy.
    pub(crate) fn false_wildcards(&self) -> Vec<(&'static str, String)> {
        let is_wildcard = |it: &&str| it.contains('*') || it.starts_with([':', '{']);
        let template = self.path_template.as_ref().map(PathTemplate::example);
        let mut found = Vec::new();
        for (field, path) in [
            ("path", self.path.as_ref().map(PathText::as_str)),
            (
                "path_prefix",
                self.path_prefix.as_ref().map(PathText::as_str),
            ),
            ("path_template", template.as_deref()),
        ] {
            if let Some(segment) = path.and_then(|path| path.split('/').skip(1).find(is_wildcard)) {
                let text = format!(
                    "`{segment}` is not a wildcard, and matches only itself; write `path_prefix: /a` \
                     for everything below /a, `path_template: /a/{{id}}`, or a `path_regex`"
                );
                found.push((field, text));
            }
        }
        let regex = self.path_regex.as_deref().map_or("", Pattern::as_str);
        if regex.contains("/*") {
            let text = "in a regular expression, `/*` matches only slashes; write `/.*` for any path \
                        below, or `/?` for an optional slash";
            found.push(("path_regex", text.to_owned()));
        }
        found
    }

    /// The conditions that the router evaluates.
    pub fn compile(&self) -> Conditions {
        let Self {
            path_prefix,
            path,
            path_template,
            path_regex,
            grpc,
            methods,
            headers,
            query,
            client_ips,
            parts,
        } = self;
        let path = if let Some(path) = path {
            PathCondition::Exact(path.as_str().into())
        } else if let Some(prefix) = path_prefix {
            PathCondition::Prefix(prefix.as_str().into())
        } else if let Some(template) = path_template {
            PathCondition::Template(template.clone())
        } else if let Some(pattern) = path_regex {
            PathCondition::Regex(pattern.clone())
        } else {
            match grpc {
                Some(name) if name.is_method() => PathCondition::Exact(format!("/{name}").into()),
                Some(name) => PathCondition::Prefix(format!("/{name}").into()),
                None => PathCondition::Any,
            }
        };
        Conditions {
            path,
            methods: methods.iter().map(|name| name.as_str().into()).collect(),
            headers: headers.iter().map(HeaderSpec::compile).collect(),
            query: query.iter().map(QuerySpec::compile).collect(),
            grpc: grpc.is_some(),
            client_ips: client_ips.as_deref().map(NetworkSet::new),
            parts: parts.clone(),
        }
    }
}

impl HeaderSpec {
    pub(crate) fn validate(&self, at: Validator<'_>) {
        let Self {
            name: _,
            exact,
            prefix,
            suffix,
            contains,
            regex,
            present,
            invert: _,
        } = self;
        let is_single = exactly_one(&[
            exact.is_some(),
            prefix.is_some(),
            suffix.is_some(),
            contains.is_some(),
            regex.is_some(),
            present.is_some(),
        ]);
        at.reject_if(
            !is_single || *present == Some(false),
            "a header condition needs exactly one matcher; set `exact`, `prefix`, `suffix`, \
             `contains`, `regex` or `present: true` (`invert: true` negates it)",
        );
        let texts = [
            ("exact", exact),
            ("prefix", prefix),
            ("suffix", suffix),
            ("contains", contains),
        ];
        for (field, text) in texts {
            let Some(text) = text else { continue };
            let trimmed = match field {
                "exact" => text.trim(),
                "prefix" => text.trim_start(),
                "suffix" => text.trim_end(),
                _ => text,
            };
            at.field(field).reject_if(
                trimmed != text || text.chars().any(char::is_control),
                "no header value can match this; remove control characters and leading or trailing \
                 spaces",
            );
            validate_text(text, field == "exact", at.field(field));
        }
    }

    pub(crate) fn compile(&self) -> HeaderCondition {
        let Self {
            name,
            exact,
            prefix,
            suffix,
            contains,
            regex,
            present: _,
            invert,
        } = self;
        let value = literal(exact, ValueCondition::Exact)
            .or_else(|| literal(prefix, ValueCondition::Prefix))
            .or_else(|| regex.clone().map(ValueCondition::Regex))
            .or_else(|| literal(suffix, ValueCondition::Suffix))
            .or_else(|| literal(contains, ValueCondition::Contains));
        HeaderCondition {
            name: name.as_str().into(),
            value: value.unwrap_or(ValueCondition::Present),
            invert: *invert,
        }
    }
}

impl QuerySpec {
    fn validate(&self, at: Validator<'_>) {
        let Self {
            name,
            exact,
            prefix,
            regex,
            present,
        } = self;
        let matchers = [
            exact.is_some(),
            prefix.is_some(),
            regex.is_some(),
            present.is_some(),
        ];
        at.reject_if(
            !exactly_one(&matchers) || *present == Some(false),
            "a query condition needs exactly one matcher; set `exact`, `prefix`, `regex` or \
             `present: true`",
        );
        at.field("name")
            .reject_if(name.is_empty(), "the name is empty; set a parameter name");
        validate_text(name, true, at.field("name"));
        for (field, text) in [("exact", exact), ("prefix", prefix)] {
            if let Some(text) = text {
                validate_text(text, field == "exact", at.field(field));
            }
        }
    }

    fn compile(&self) -> QueryCondition {
        let Self {
            name,
            exact,
            prefix,
            regex,
            present: _,
        } = self;
        let value = literal(exact, ValueCondition::Exact)
            .or_else(|| literal(prefix, ValueCondition::Prefix))
            .or_else(|| regex.clone().map(ValueCondition::Regex));
        QueryCondition {
            name: name.as_str().into(),
            value: value.unwrap_or(ValueCondition::Present),
        }
    }
}

fn validate_text(text: &str, may_be_empty: bool, at: Validator<'_>) {
    at.reject_if(
        text.len() > TEXT_BYTES_MAX,
        format_args!("longer than {TEXT_BYTES_MAX} bytes; shorten it"),
    );
    at.reject_if(
        text.is_empty() && !may_be_empty,
        "an empty string matches every value; set some text, or use `present: true`",
    );
}

fn literal(
    text: &Option<String>,
    condition: fn(Box<str>) -> ValueCondition,
) -> Option<ValueCondition> {
    text.as_deref().map(|text| condition(text.into()))
}
