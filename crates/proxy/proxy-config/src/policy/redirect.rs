//! Redirects.

use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::matching::spec::MatchSpec;
use crate::policy::rewrite::substitution::{RewriteError, TemplateText};
use crate::policy::rewrite::{PathChange, PathRewriteFields, RegexRewriteSpec, split_port};
use crate::validation::Validator;
use crate::value::http::{HostPort, PathText};
use crate::value::is_default;
use crate::value::path::RequestPath;

const MOVED_PERMANENTLY: u16 = 301;
/// Unlike a 301, it makes the client repeat the method and the body.
const PERMANENT_REDIRECT: u16 = 308;
const REDIRECT_STATUSES: [u16; 5] = [301, 302, 303, 307, 308];

/// Redirects the client to a URL derived from the request's. At most one of the four path fields
/// may be set.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RedirectSpec {
    /// The new scheme. When the scheme changes, the old one's default port (80 or 443) is dropped.
    /// To redirect from http to https, use the Listener's `redirect_to_https`, or attach this virtual
    /// host only to the plaintext listener (`listeners`); otherwise TLS clients are redirected in a
    /// loop.
    ///
    /// Default: unchanged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scheme: Option<Scheme>,
    /// The new host, with an optional port.
    ///
    /// Default: unchanged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<HostPort>,
    /// The new port.
    ///
    /// Default: the host's port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// Drops any port of the request's host. Not with `host` or `port`.
    ///
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub strip_port: bool,
    /// Replaces the whole path.
    ///
    /// Default: unchanged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<PathText>,
    /// Replaces the part that the route's `path_prefix` or `path` matched.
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
    /// The status: 301, 302, 303, 307 or 308.
    ///
    /// Default: `301` for GET and HEAD, and `308` for other methods, so that they keep their body.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<u16>,
    /// Drops the query.
    ///
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub strip_query: bool,
}

/// A URL scheme.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Scheme {
    /// Plaintext.
    Http,
    /// Over TLS.
    Https,
}

impl Scheme {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Https => "https",
        }
    }
}

impl RedirectSpec {
    /// The redirect of a listener with `redirect_to_https: port`.
    pub(crate) fn to_https(port: u16) -> Self {
        Self {
            scheme: Some(Scheme::Https),
            port: (port != 443).then_some(port),
            strip_port: port == 443,
            code: Some(PERMANENT_REDIRECT),
            ..Self::default()
        }
    }

    pub(crate) fn validate(&self, matches: &MatchSpec, at: Validator<'_>) {
        let Self {
            scheme,
            host,
            port,
            strip_port,
            path,
            path_prefix,
            path_regex,
            path_template,
            code,
            strip_query,
        } = self;
        let path = PathRewriteFields {
            path,
            path_prefix,
            path_regex,
            path_template,
        };
        let keeps_origin = scheme.is_none() && host.is_none() && port.is_none() && !strip_port;
        at.field("strip_port").reject_if(
            *strip_port && (host.is_some() || port.is_some()),
            "`host` or `port` already replaces the request's port; remove it",
        );
        at.reject_if(
            keeps_origin && path.is_empty() && !strip_query,
            "redirects to the same URL; set `scheme`, `host`, `port`, `path`, `path_prefix`, \
             `path_regex`, `path_template` or `strip_query`",
        );
        let host_has_port = host.as_ref().is_some_and(|host| {
            let host = host.as_str();
            host[host.rfind(']').unwrap_or(0)..].contains(':')
        });
        at.field("port").reject_if(
            *port == Some(0) || (port.is_some() && host_has_port),
            "invalid or duplicate port; set one port from 1 to 65535, here or in `host`",
        );
        at.field("code").reject_if(
            code.is_some_and(|code| !REDIRECT_STATUSES.contains(&code)),
            "invalid redirect status; set 301, 302, 303, 307 or 308",
        );
        path.validate(matches, at);
    }

    pub(crate) fn compile(&self, matches: &MatchSpec) -> Redirect {
        let Self {
            scheme,
            host,
            port,
            strip_port,
            path,
            path_prefix,
            path_regex,
            path_template,
            code,
            strip_query,
        } = self;
        let path = PathRewriteFields {
            path,
            path_prefix,
            path_regex,
            path_template,
        };
        Redirect {
            status: code.unwrap_or(MOVED_PERMANENTLY),
            other_status: code.unwrap_or(PERMANENT_REDIRECT),
            scheme: scheme.map(Scheme::as_str),
            host: host.as_ref().map(|host| host.as_str().into()),
            port: *port,
            strip_port: *strip_port,
            path: path.compile(matches),
            strip_query: *strip_query,
            is_relative: false,
        }
    }
}

/// The URL of a request.
#[derive(Debug, Clone, Copy)]
pub struct RequestUrl<'a> {
    /// `http` or `https`.
    pub scheme: &'a str,
    /// The host as the client sent it, including any port.
    pub host: &'a str,
    /// The path.
    pub path: &'a RequestPath<'a>,
    /// The query without its question mark.
    pub query: &'a str,
}

/// A compiled redirect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Redirect {
    /// The status for GET and HEAD: 301, 302, 303, 307 or 308.
    pub status: u16,
    /// The status for all other methods.
    pub other_status: u16,
    /// `http` or `https`; `None` keeps the request's scheme.
    pub scheme: Option<&'static str>,
    /// The host, with an optional port; `None` keeps the request's host.
    pub host: Option<Box<str>>,
    /// The port; `None` keeps the request's port, unless that is the old scheme's default.
    pub port: Option<u16>,
    /// Whether the request's port is dropped.
    pub strip_port: bool,
    /// The change to the path.
    pub path: PathChange,
    /// Whether the query is dropped.
    pub strip_query: bool,
    /// Whether the URL has no scheme and host, so that the client keeps its own.
    pub is_relative: bool,
}

impl Redirect {
    /// A permanent redirect to `path`. It is relative, because a load balancer in front may have
    /// ended TLS.
    pub(crate) fn to_path(path: &str) -> Self {
        Self {
            status: MOVED_PERMANENTLY,
            other_status: PERMANENT_REDIRECT,
            scheme: None,
            host: None,
            port: None,
            strip_port: false,
            path: PathChange::Whole(path.into()),
            strip_query: false,
            is_relative: true,
        }
    }

    /// A short description of the response to a request for `url`.
    pub fn describe(&self, method: &str, url: &RequestUrl<'_>) -> String {
        match self.location(url) {
            Ok(location) => format!("redirect {} to {location}", self.status_for(method)),
            Err(error) => format!("respond 500: {error}"),
        }
    }

    /// The status of the response to a request with this method.
    pub fn status_for(&self, method: &str) -> u16 {
        match method {
            "GET" | "HEAD" => self.status,
            _ => self.other_status,
        }
    }

    /// The URL for the `Location` header. Bytes from the client that could end the header are
    /// percent-encoded.
    ///
    /// # Errors
    /// The path rewrite fails.
    pub fn location(&self, request: &RequestUrl<'_>) -> Result<String, RewriteError> {
        let scheme = self.scheme.unwrap_or(request.scheme);
        let host = self.host.as_deref().unwrap_or(request.host);
        let host = match self.port {
            Some(_) => split_port(host).0,
            None if self.strip_port => split_port(host).0,
            // As in Envoy, the old scheme's default port is dropped when the scheme changes.
            None if self.host.is_none() && scheme != request.scheme => match split_port(host) {
                (name, port) if port == default_port(request.scheme) => name,
                _ => host,
            },
            None => host,
        };
        let mut url = if self.is_relative {
            String::new()
        } else {
            format!("{scheme}://{host}")
        };
        if let Some(port) = self.port {
            url.push(':');
            url.push_str(&port.to_string());
        }
        // `OPTIONS *` has no path.
        url.push_str(self.path.apply(request.path)?.trim_start_matches('*'));
        if !self.strip_query && !request.query.is_empty() {
            url.push('?');
            url.push_str(request.query);
        }
        Ok(escape_for_header(&url))
    }
}

fn default_port(scheme: &str) -> &'static str {
    if scheme == "https" { "443" } else { "80" }
}

/// Percent-encodes the bytes that are not allowed in a header value.
fn escape_for_header(url: &str) -> String {
    const INVISIBLE: &AsciiSet = &CONTROLS.add(b' ');
    utf8_percent_encode(url, INVISIBLE).to_string()
}
#[cfg(test)]
mod tests {
    use super::*;

    const REDIRECT: Redirect = Redirect {
        status: 301,
        other_status: 308,
        scheme: None,
        host: None,
        port: None,
        strip_port: false,
        path: PathChange::Keep,
        strip_query: false,
        is_relative: false,
    };

    fn request_url<'a>(host: &'a str, path: &'a RequestPath<'a>) -> RequestUrl<'a> {
        RequestUrl {
            scheme: "http",
            host,
            path,
            query: "c=d",
        }
    }

    #[test]
    fn builds_the_location_from_the_request_url() {
        let path = RequestPath::from_normalized("/a/b".into());
        let https = Redirect {
            scheme: Some("https"),
            ..REDIRECT
        };
        let other = Redirect {
            host: Some("other.test:81".into()),
            strip_query: true,
            path: PathChange::Whole("/x".into()),
            ..REDIRECT
        };
        let port = |port| Redirect {
            port: Some(port),
            ..https.clone()
        };
        for (redirect, host, location) in [
            (&REDIRECT, "h:8080", "http://h:8080/a/b?c=d"),
            (&https, "h", "https://h/a/b?c=d"),
            (&https, "h:80", "https://h/a/b?c=d"),
            (&https, "h:8080", "https://h:8080/a/b?c=d"),
            (&https, "[::1]:80", "https://[::1]/a/b?c=d"),
            (&port(8443), "h:80", "https://h:8443/a/b?c=d"),
            (&port(8443), "[::1]", "https://[::1]:8443/a/b?c=d"),
            (
                &Redirect {
                    strip_port: true,
                    ..REDIRECT
                },
                "[::1]:81",
                "http://[::1]/a/b?c=d",
            ),
            (&other, "h:80", "http://other.test:81/x"),
        ] {
            assert_eq!(
                redirect.location(&request_url(host, &path)).as_deref(),
                Ok(location),
                "{host}"
            );
        }
    }

    #[test]
    fn location_escapes_control_characters() {
        let path = RequestPath::from_normalized("/a/b".into());
        let hostile = RequestUrl {
            query: "a\r\nset-cookie: x=1\0é ",
            ..request_url("h", &path)
        };
        assert_eq!(
            REDIRECT.location(&hostile).unwrap(),
            "http://h/a/b?a%0D%0Aset-cookie:%20x=1%00%C3%A9%20"
        );
    }
}
