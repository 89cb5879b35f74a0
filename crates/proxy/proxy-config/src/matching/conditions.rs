//! The compiled `match` of a route.
//!
//! This defines what matching means. The index in `table` is tested against it.

use std::fmt;
use std::net::IpAddr;

use super::RequestView;
use crate::matching::parts::PartSpec;
use crate::matching::value::{HeaderCondition, QueryCondition};
use crate::value::network::NetworkSet;
use crate::value::pattern::{PathTemplate, Pattern};

/// The conditions of one route; all must hold.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Conditions {
    /// The path condition.
    pub path: PathCondition,
    /// The methods, in upper case; empty matches all.
    pub methods: Box<[Box<str>]>,
    /// The header conditions.
    pub headers: Box<[HeaderCondition]>,
    /// The query parameter conditions.
    pub query: Box<[QueryCondition]>,
    /// Whether the content type must be gRPC's.
    pub grpc: bool,
    /// The ranges of the client's address; `None` matches all.
    pub client_ips: Option<NetworkSet>,
    /// The conditions on the request as it was received.
    pub parts: Box<[PartSpec]>,
}

/// A condition on the path.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum PathCondition {
    /// Any path.
    #[default]
    Any,
    /// This path and everything below it, on whole segments: `/api` matches `/api`, `/api/` and
    /// `/api/x`, but not `/apis`. A trailing slash in the prefix makes no difference.
    Prefix(Box<str>),
    /// Exactly this path.
    Exact(Box<str>),
    /// Paths that match this template.
    Template(PathTemplate),
    /// Paths that match this expression in full.
    Regex(Box<Pattern>),
}

/// The first condition that does not hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mismatch<'a> {
    /// The path.
    Path(&'a PathCondition),
    /// The method is none of these.
    Method(&'a [Box<str>]),
    /// This header is missing or has another value.
    Header(&'a HeaderCondition),
    /// This query parameter is missing or has another value.
    Query(&'a QueryCondition),
    /// This part of the request has another value.
    Part(&'a PartSpec),
    /// The request is not a gRPC call.
    Grpc,
    /// The client's address is unknown, or in none of these ranges.
    Client(Option<IpAddr>, &'a NetworkSet),
}

impl Conditions {
    /// Checks all conditions, and returns the first that fails.
    pub fn check(&self, request: &RequestView<'_>) -> Result<(), Mismatch<'_>> {
        if !self.path.matches(request.path) {
            return Err(Mismatch::Path(&self.path));
        }
        self.check_beyond_path(request)
    }

    /// As [`Conditions::check`], for a path that is known to match.
    pub(crate) fn check_beyond_path(&self, request: &RequestView<'_>) -> Result<(), Mismatch<'_>> {
        self.check_rest(request, self.grpc)
    }

    /// Whether a request would match if its content type counted as gRPC's.
    pub(crate) fn matches_as_grpc(&self, request: &RequestView<'_>) -> bool {
        self.path.matches(request.path) && self.check_rest(request, false).is_ok()
    }

    fn check_rest(&self, request: &RequestView<'_>, needs_grpc: bool) -> Result<(), Mismatch<'_>> {
        if !self.methods.is_empty()
            && !self
                .methods
                .iter()
                .any(|method| **method == *request.method)
        {
            return Err(Mismatch::Method(&self.methods));
        }
        if needs_grpc && !is_grpc(request) {
            return Err(Mismatch::Grpc);
        }
        if let Some(ranges) = &self.client_ips
            && !request.client.is_some_and(|it| ranges.contains(it))
        {
            return Err(Mismatch::Client(request.client, ranges));
        }
        if let Some(part) = self.parts.iter().find(|it| !it.matches(request)) {
            return Err(Mismatch::Part(part));
        }
        let fails = |header: &&HeaderCondition| {
            !header.matches(request.headers.value(&header.name).as_deref())
        };
        if let Some(header) = self.headers.iter().find(fails) {
            return Err(Mismatch::Header(header));
        }
        match self
            .query
            .iter()
            .find(|parameter| !parameter.matches(request.query))
        {
            Some(query) => Err(Mismatch::Query(query)),
            None => Ok(()),
        }
    }

    /// Whether this matches every request that `other` matches.
    pub fn covers(&self, other: &Self) -> bool {
        let methods = self.methods.is_empty()
            || (!other.methods.is_empty()
                && other
                    .methods
                    .iter()
                    .all(|method| self.methods.contains(method)));
        let headers = self
            .headers
            .iter()
            .all(|ours| other.headers.iter().any(|theirs| ours.covers(theirs)));
        let query = self
            .query
            .iter()
            .all(|ours| other.query.iter().any(|theirs| ours.covers(theirs)));
        let clients = self
            .client_ips
            .as_ref()
            .is_none_or(|ours| other.client_ips.as_ref().is_some_and(|it| ours.covers(it)));
        self.path.covers(&other.path)
            && clients
            && self.parts.iter().all(|it| other.parts.contains(it))
            && methods
            && headers
            && query
            && (other.grpc || !self.grpc)
    }

    /// Whether the path is the only condition.
    pub fn is_path_only(&self) -> bool {
        self.methods.is_empty()
            && self.headers.is_empty()
            && self.query.is_empty()
            && !self.grpc
            && self.client_ips.is_none()
            && self.parts.is_empty()
    }
}

/// As in Envoy: the content type is `application/grpc`, optionally followed by `+proto` or `;...`.
fn is_grpc(request: &RequestView<'_>) -> bool {
    request.headers.value("content-type").is_some_and(|value| {
        let rest = value.strip_prefix("application/grpc");
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(['+', ';']))
    })
}

/// Holds for at least the calls that the `grpc_web` filter translates.
pub(crate) fn is_grpc_web(request: &RequestView<'_>) -> bool {
    const PREFIX: &str = "application/grpc-web";
    request.headers.value("content-type").is_some_and(|value| {
        let start = value.trim_ascii_start().get(..PREFIX.len());
        start.is_some_and(|start| start.eq_ignore_ascii_case(PREFIX))
    })
}

impl PathCondition {
    /// Whether `path` matches.
    pub fn matches(&self, path: &str) -> bool {
        match self {
            Self::Any => true,
            Self::Exact(exact) => **exact == *path,
            Self::Prefix(prefix) => path
                .strip_prefix(prefix.trim_end_matches('/'))
                .is_some_and(|rest| rest.starts_with('/') || (rest.is_empty() && !path.is_empty())),
            Self::Template(template) => template.matches(path),
            Self::Regex(pattern) => pattern.matches(path),
        }
    }

    fn covers(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Any, _) => true,
            (_, Self::Any) => false,
            (_, Self::Exact(path)) => self.matches(path),
            (Self::Prefix(_), Self::Prefix(path)) => self.matches(path),
            // Every path that `other` matches starts with these literal segments.
            (Self::Prefix(_), Self::Template(theirs)) => self.matches(theirs.head()),
            (Self::Prefix(_), Self::Regex(theirs)) => theirs
                .head()
                .is_some_and(|head| self.matches(&format!("{head}/"))),
            (Self::Template(ours), Self::Template(theirs)) => ours.covers(theirs),
            (Self::Regex(ours), Self::Regex(theirs)) => ours == theirs,
            (Self::Exact(_) | Self::Template(_) | Self::Regex(_), _) => false,
        }
    }
}

impl fmt::Display for PathCondition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Any => f.write_str("any path"),
            Self::Prefix(prefix) => write!(f, "path_prefix {prefix}"),
            Self::Exact(path) => write!(f, "path {path}"),
            Self::Template(template) => write!(f, "path_template {template}"),
            Self::Regex(pattern) => write!(f, "path_regex {pattern}"),
        }
    }
}

impl fmt::Display for Conditions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.fmt(f)?;
        if !self.methods.is_empty() {
            write!(f, ", method {}", self.methods.join("|"))?;
        }
        if self.grpc {
            f.write_str(", grpc")?;
        }
        if let Some(ranges) = &self.client_ips {
            f.write_str(", client in ")?;
            ranges.fmt(f)?;
        }
        for part in &self.parts {
            f.write_str(", ")?;
            fmt::Display::fmt(part, f)?;
        }
        self.headers
            .iter()
            .try_for_each(|header| write!(f, ", {header}"))?;
        self.query
            .iter()
            .try_for_each(|query| write!(f, ", {query}"))
    }
}

impl fmt::Display for Mismatch<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Path(path) => write!(f, "the path does not match {path}"),
            Self::Method(methods) => write!(f, "the method is not {}", methods.join(" or ")),
            Self::Header(header) => header.fmt_mismatch(f),
            Self::Query(query) => query.fmt_mismatch(f),
            Self::Part(part) => write!(f, "the request does not match {part}"),
            Self::Grpc => f.write_str("the content type is not application/grpc"),
            Self::Client(Some(client), ranges) => {
                write!(f, "the client {client} is not in {ranges}")
            }
            Self::Client(None, _) => {
                f.write_str("the client's address is unknown (see --client-ip)")
            }
        }
    }
}
