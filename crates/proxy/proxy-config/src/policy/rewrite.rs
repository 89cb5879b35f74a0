//! Path and host rewrites. Redirects reuse the path rewrites.

pub(crate) mod response;
pub(crate) mod substitution;

use std::borrow::Cow;
use std::fmt;

use proxy_syntax::suggest;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::matching::spec::MatchSpec;
use crate::validation::Validator;
use crate::value::host::normalize_host;
use crate::value::http::{HeaderName, HostPort, PathText};
use crate::value::is_default;
use crate::value::path::RequestPath;
use crate::value::path::spelling::Spelling;
use crate::value::pattern::SearchPattern;
use response::{ResponseRewrite, ResponseRewriteSpec};
use substitution::{RewriteError, Substitution, TemplateChange, TemplateText};

/// Rewrites a request before it is forwarded. At most one path field and one host field may be set.
/// If the path changes, the upstream receives the original in `x-envoy-original-path`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RewriteSpec {
    /// Replaces the whole path. The query is kept.
    ///
    /// Default: unchanged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<PathText>,
    /// Replaces the segments that the route's `path_prefix` or `path` matched.
    ///
    /// Default: unchanged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path_prefix: Option<PathText>,
    /// Replaces every match of a regular expression in the path.
    ///
    /// Default: unchanged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path_regex: Option<RegexRewriteSpec>,
    /// Builds the path from the variables of the route's `path_template`, such as `/v2/{id}`.
    ///
    /// Default: unchanged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path_template: Option<TemplateText>,
    /// The new host, with an optional port.
    ///
    /// Default: unchanged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<HostPort>,
    /// Takes the host from this request header, after the `headers` mutations. If the header does
    /// not hold a valid host, the host is unchanged.
    ///
    /// Default: unchanged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_from_header: Option<HeaderName>,
    /// Uses the chosen endpoint's hostname, without a port: the name that was resolved in DNS, or
    /// the `hostname` of its registration. The host is unchanged for an endpoint without one.
    ///
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub host_from_endpoint: bool,
    /// Forwards the request's host without its port.
    ///
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub strip_port: bool,
    /// Rewrites the upstream's redirects and cookies to the scheme, host and path prefix that the
    /// client used. `{}` enables it. If `path_prefix` ends with a slash and `urls` is not set, a GET
    /// or HEAD of the matched prefix, such as `/wiki`, is also redirected to `/wiki/`.
    ///
    /// Default: disabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub response: Option<ResponseRewriteSpec>,
}

/// Replaces every match of a regular expression in the path (without the query), up to 32 matches.
/// The expression sees the normalized path, and the parts that it keeps are forwarded as the client
/// spelled them. The request gets a 500 if the result is not a valid path, has a `.` or `..`
/// segment, or is longer than 16 KiB.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RegexRewriteSpec {
    /// The expression to search for, anywhere in the path.
    pub pattern: SearchPattern,
    /// The replacement. `\1` to `\9` insert capture groups, and `\0` the whole match.
    pub substitution: String,
}

impl RewriteSpec {
    /// Rejects the fields that have no effect without an upstream.
    pub(crate) fn validate_for_files(&self, at: Validator<'_>) {
        let sets_host = self.host.is_some()
            || self.host_from_header.is_some()
            || self.host_from_endpoint
            || self.strip_port;
        at.reject_if(
            sets_host || self.response.is_some(),
            "only a path rewrite applies to files; remove the other fields, or set `to`",
        );
    }

    pub(crate) fn validate(&self, matches: &MatchSpec, at: Validator<'_>) {
        let Self {
            path,
            path_prefix,
            path_regex,
            path_template,
            host,
            host_from_header,
            host_from_endpoint,
            strip_port,
            response,
        } = self;
        let path = PathRewriteFields {
            path,
            path_prefix,
            path_regex,
            path_template,
        };
        let hosts = [
            ("host", host.is_some()),
            ("host_from_header", host_from_header.is_some()),
            ("host_from_endpoint", *host_from_endpoint),
            ("strip_port", *strip_port),
        ];
        at.reject_if(
            path.is_empty() && response.is_none() && hosts.iter().all(|(_, is_set)| !is_set),
            "the rewrite changes nothing; set `path`, `path_prefix`, `path_regex`, \
             `path_template`, `host`, `host_from_header`, `host_from_endpoint` or `response`",
        );
        at.at_most_one(&hosts);
        path.validate(matches, at);
        if let Some(response) = response {
            response.validate(at.field("response"));
        }
    }

    /// The rewrite for a route with the conditions `matches`.
    pub fn compile(&self, matches: &MatchSpec) -> Rewrite {
        let Self {
            path,
            path_prefix,
            path_regex,
            path_template,
            host,
            host_from_header,
            host_from_endpoint,
            strip_port,
            response,
        } = self;
        let path = PathRewriteFields {
            path,
            path_prefix,
            path_regex,
            path_template,
        };
        let host = if let Some(host) = host {
            HostChange::Fixed(host.as_str().into())
        } else if let Some(name) = host_from_header.as_ref().and_then(HeaderName::to_http) {
            HostChange::FromHeader(name)
        } else if *host_from_endpoint {
            HostChange::FromEndpoint
        } else if *strip_port {
            HostChange::StripPort
        } else {
            HostChange::Keep
        };
        let path = path.compile(matches);
        let prefixes = match &path {
            PathChange::Prefix { from, to } => Some((&**to, &**from)),
            PathChange::Whole(to) => matches
                .path
                .as_ref()
                .map(|from| (&**to, from.as_str()))
                .filter(|_| path_prefix.is_some()),
            PathChange::Keep | PathChange::Regex(_) | PathChange::Template(_) => None,
        };
        Rewrite {
            response: response.as_ref().map(|spec| spec.compile(prefixes)),
            path,
            host,
        }
    }
}

/// The four alternative path fields that `rewrite` and `redirect` share.
pub(crate) struct PathRewriteFields<'a> {
    pub(crate) path: &'a Option<PathText>,
    pub(crate) path_prefix: &'a Option<PathText>,
    pub(crate) path_regex: &'a Option<RegexRewriteSpec>,
    pub(crate) path_template: &'a Option<TemplateText>,
}

impl PathRewriteFields<'_> {
    /// The name of each field, and whether it is set.
    fn presence(&self) -> [(&'static str, bool); 4] {
        [
            ("path", self.path.is_some()),
            ("path_prefix", self.path_prefix.is_some()),
            ("path_regex", self.path_regex.is_some()),
            ("path_template", self.path_template.is_some()),
        ]
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.presence().iter().all(|(_, is_set)| !is_set)
    }

    pub(crate) fn validate(&self, matches: &MatchSpec, at: Validator<'_>) {
        at.at_most_one(&self.presence());
        let has_no_prefix = matches.path_regex.is_some()
            || matches.path_template.is_some()
            || matches.grpc.is_some();
        at.field("path_prefix").reject_if(
            self.path_prefix.is_some() && has_no_prefix,
            "the route matches no prefix that could be replaced; match by `path_prefix` or `path`",
        );
        if let Some(RegexRewriteSpec {
            pattern,
            substitution,
        }) = self.path_regex
            && let Err(error) = Substitution::new(pattern, substitution)
        {
            at.field("path_regex").field("substitution").reject(error);
        }
        let Some(template) = self.path_template else {
            return;
        };
        let at = at.field("path_template");
        let Some(matched) = &matches.path_template else {
            return at.reject(
                "the route matches no template whose variables could be used; match by \
                 `path_template`",
            );
        };
        if let Err(name) = TemplateChange::new(template, matched) {
            let known: Vec<_> = matched.variables().map(|(_, name)| name).collect();
            let remedy = suggest(name, &known);
            at.reject(format_args!(
                "the route's template has no `{name}`; {remedy}"
            ));
        }
    }

    pub(crate) fn compile(&self, matches: &MatchSpec) -> PathChange {
        if let Some(path) = self.path {
            PathChange::Whole(path.as_str().into())
        } else if let Some(to) = self.path_prefix {
            let to = to.as_str().into();
            if matches.path.is_some() {
                return PathChange::Whole(to);
            }
            let from = matches.path_prefix.as_ref().map_or("", PathText::as_str);
            PathChange::Prefix {
                from: from.trim_end_matches('/').into(),
                to,
            }
        } else if let Some(RegexRewriteSpec {
            pattern,
            substitution,
        }) = self.path_regex
            && let Ok(substitution) = Substitution::new(pattern, substitution)
        {
            PathChange::Regex(Box::new(substitution))
        } else if let (Some(text), Some(from)) = (self.path_template, &matches.path_template)
            && let Ok(change) = TemplateChange::new(text, from)
        {
            PathChange::Template(change)
        } else {
            PathChange::Keep
        }
    }
}

/// How a request is rewritten before it is forwarded.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Rewrite {
    /// The path rewrite.
    pub path: PathChange,
    /// The host rewrite.
    pub host: HostChange,
    /// The rewrite of redirects and cookies in the response.
    pub response: Option<ResponseRewrite>,
}

/// A path rewrite.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum PathChange {
    /// Keeps the path.
    #[default]
    Keep,
    /// Replaces the whole path.
    Whole(Box<str>),
    /// Replaces the leading segments `from` with `to`.
    Prefix {
        /// The matched prefix, without a trailing slash.
        from: Box<str>,
        /// The replacement.
        to: Box<str>,
    },
    /// Replaces every match of a regular expression.
    Regex(Box<Substitution>),
    /// Builds the path from the variables of the route's template.
    Template(TemplateChange),
}

impl PathChange {
    /// Rewrites `path`.
    ///
    /// # Errors
    /// The result is too long or not a valid path.
    pub fn apply<'a>(&'a self, path: &'a RequestPath<'_>) -> Result<Cow<'a, str>, RewriteError> {
        let normal = &*path.normalized;
        Ok(match self {
            Self::Keep => Cow::Borrowed(path.full()),
            Self::Whole(whole) => Cow::Borrowed(whole),
            Self::Prefix { from, to } => match normal.strip_prefix(&**from) {
                Some("") => Cow::Borrowed(to),
                // Replace whole segments, so that the joint has exactly one slash.
                Some(rest) if rest.starts_with('/') => {
                    let spelled =
                        Spelling::of(path).and_then(|it| it.part(from.len()..normal.len()));
                    let rest = spelled.unwrap_or(rest);
                    Cow::Owned(match to.trim_end_matches('/') {
                        // A leading `//` would name a host.
                        "" => format!("/{}", rest.trim_start_matches('/')),
                        to => format!("{to}{rest}"),
                    })
                }
                _ => Cow::Borrowed(path.full()),
            },
            // `OPTIONS *` has no path.
            Self::Regex(_) | Self::Template(_) if normal == "*" => Cow::Borrowed(normal),
            Self::Regex(substitution) => substitution.apply(path)?,
            Self::Template(template) => Cow::Owned(template.apply(path)?),
        })
    }
}

/// A host rewrite.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum HostChange {
    /// Keeps the request's host.
    #[default]
    Keep,
    /// A fixed host, with an optional port.
    Fixed(Box<str>),
    /// The value of this request header, if it is a valid host.
    FromHeader(http::HeaderName),
    /// The chosen endpoint's hostname, if it has one.
    FromEndpoint,
    /// The request's host without its port.
    StripPort,
}

/// Splits `host` into the name and the digits of the port.
pub(super) fn split_port(host: &str) -> (&str, &str) {
    let name_end = host.rfind(']').map_or(0, |at| at + 1);
    match host[name_end..].find(':') {
        Some(at) => (&host[..name_end + at], &host[name_end + at + 1..]),
        None => (host, ""),
    }
}

impl HostChange {
    /// The host to forward. `header` looks up a request header that has exactly one value.
    /// [`HostChange::FromEndpoint`] is applied later, once the endpoint is chosen.
    pub fn apply<'a>(
        &'a self,
        requested: &'a str,
        header: impl FnOnce(&http::HeaderName) -> Option<&'a str>,
    ) -> &'a str {
        match self {
            Self::Keep | Self::FromEndpoint => requested,
            Self::Fixed(host) => host,
            Self::StripPort => split_port(requested).0,
            Self::FromHeader(name) => header(name)
                .filter(|host| normalize_host(host).is_ok())
                .unwrap_or(requested),
        }
    }
}

impl fmt::Display for HostChange {
    /// A note for `explain`, if the host also depends on something other than the request.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::FromEndpoint => f.write_str(", or the endpoint's hostname"),
            Self::Keep | Self::Fixed(_) | Self::FromHeader(_) | Self::StripPort => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefixes_are_replaced_on_whole_segments() {
        let change = |from: &str, to: &str| PathChange::Prefix {
            from: from.into(),
            to: to.into(),
        };
        for (from, to, path, result) in [
            ("/api", "/v2", "/api/x", "/v2/x"),
            ("/api", "/v2/", "/api/x", "/v2/x"),
            ("/api", "/v2/", "/api", "/v2/"),
            ("/api", "/", "/api", "/"),
            ("/api", "/", "/api/", "/"),
            ("/api", "/", "/api/x/", "/x/"),
            ("", "/v2", "/", "/v2/"),
            ("", "/v2", "/x", "/v2/x"),
            ("", "/v2", "*", "*"),
        ] {
            let change = change(from, to);
            assert_eq!(
                change
                    .apply(&RequestPath::from_normalized(path.into()))
                    .as_deref(),
                Ok(result),
                "{from} {to} {path}"
            );
        }
    }
}
