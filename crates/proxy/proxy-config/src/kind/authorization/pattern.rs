//! The patterns that rules match callers and denied paths with.

use std::fmt;
use std::iter;
use std::str::FromStr;
use std::sync::Arc;

use percent_encoding::percent_decode_str;

use crate::kind::service::caller::{Caller, EDGE};
use crate::value::name::{Name, Reference, ResourceName};
use crate::value::{ValueError, text_form};

/// An entry of a rule's `from`.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum CallerPattern {
    /// `*`: every service, and the edge.
    Any,
    /// `edge`: the routes of edge listeners.
    Edge,
    /// `NAMESPACE/*`: every service of a namespace.
    Namespace(Name),
    /// One service.
    Service(Reference),
}

impl CallerPattern {
    /// The pattern for exactly `caller`, as a rule in `namespace` writes it.
    pub fn exactly(caller: &Caller, namespace: &str) -> Option<Self> {
        let text = match caller {
            Caller::Edge => return Some(Self::Edge),
            Caller::Forward => return None,
            Caller::Service(name) if *name.namespace == *namespace => name.name.to_string(),
            Caller::Service(name) => format!("{}/{}", name.namespace, name.name),
        };
        text.parse()
            .ok()
            .filter(|it| matches!(it, Self::Service(_)))
    }

    /// The service that this names in a rule of `namespace`, if it names one.
    pub(crate) fn service(&self, namespace: &Arc<str>) -> Option<ResourceName> {
        match self {
            Self::Service(reference) => Some(reference.resolve(namespace)),
            Self::Any | Self::Edge | Self::Namespace(_) => None,
        }
    }
}

impl FromStr for CallerPattern {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let parsed = match (text, text.strip_suffix("/*")) {
            ("*", _) => Ok(Self::Any),
            (EDGE, _) => Ok(Self::Edge),
            (_, Some(namespace)) => namespace.parse().map(Self::Namespace),
            (_, None) => text.parse().map(Self::Service),
        };
        parsed.map_err(|_| {
            ValueError(format!(
                "{text:?} is not a caller; write SERVICE, NAMESPACE/SERVICE, NAMESPACE/*, edge or \
                 \"*\""
            ))
        })
    }
}

impl fmt::Display for CallerPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Any => f.write_str("*"),
            Self::Edge => f.write_str(EDGE),
            Self::Namespace(namespace) => write!(f, "{namespace}/*"),
            Self::Service(reference) => reference.fmt(f),
        }
    }
}

text_form!(
    CallerPattern,
    "A caller: `SERVICE`, `NAMESPACE/SERVICE`, `NAMESPACE/*`, `edge`, or `*` for all of them.",
    "^([A-Za-z0-9][A-Za-z0-9_.-]{0,62}/)?([A-Za-z0-9][A-Za-z0-9_.-]{0,62}|\\*)$"
);

/// The path of a deny rule. It also matches the spellings that common servers route to the same
/// handler: another case, a trailing slash, `;parameters`, and escapes of reserved characters.
#[derive(Debug)]
pub(super) struct DeniedPath {
    folded: Box<[u8]>,
    is_prefix: bool,
}

impl DeniedPath {
    pub(super) fn new(path: &str, is_prefix: bool) -> Self {
        let folded = fold(path).collect();
        Self { folded, is_prefix }
    }

    pub(super) fn matches(&self, path: &str) -> bool {
        let mut actual = fold(path);
        self.folded.iter().all(|byte| actual.next() == Some(*byte))
            && actual
                .next()
                .is_none_or(|next| self.is_prefix && next == b'/')
    }
}

/// The bytes of `path`, decoded and in lower case, without parameters and empty segments.
fn fold(path: &str) -> impl Iterator<Item = u8> {
    segments(path)
        .flat_map(|name| iter::once(b'/').chain(percent_decode_str(name)))
        .map(|byte| byte.to_ascii_lowercase())
}

/// The segments of a normalized path, for a server that decodes slashes and drops parameters.
fn segments(path: &str) -> impl Iterator<Item = &str> {
    path.split('/')
        .flat_map(|part| part.split("%2F"))
        .flat_map(|part| part.split("%5C"))
        .filter_map(|segment| segment.split(';').next())
        .filter(|name| !name.is_empty())
}

/// Whether escaped slashes kept a `.` or `..` from being resolved, as in `/v1/..%2Fadmin`. Where
/// such a path leads depends on the server.
pub(super) fn hides_dot_segment(path: &str) -> bool {
    path.contains('%') && segments(path).any(|name| matches!(name, "." | ".."))
}
