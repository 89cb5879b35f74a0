//! Problems: what `skein doctor`, the overview, the events and the metric `skein_problem` all show.
//!
//! [`crate::doctor::examine`] finds them, and [`crate::tracker`] follows them over time.

mod code;

use serde::{Deserialize, Serialize};

pub use self::code::Code;

/// The subject that stands for the problems of one code beyond its limit.
pub const OTHER_SUBJECTS: &str = "_other";

/// A code and a subject, which together identify a problem.
pub type Key = (String, String);

/// Something that is broken, or about to break.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Problem {
    /// The name of its [`Code`]. A later version may send others.
    pub code: String,
    /// How urgent it is.
    pub severity: Severity,
    /// The node, resource, certificate, version or DNS name that it concerns, or `store` or `mesh`.
    pub subject: String,
    /// The nodes that have it.
    pub nodes: Vec<String>,
    /// When a server first saw it.
    pub since_ms: u64,
    /// What is wrong.
    pub cause: String,
    /// The cause, with the nodes that have it.
    pub message: String,
    /// What to do.
    pub remedy: String,
    /// The command to run next.
    pub command: String,
    /// The config change that touched the subject just before.
    pub change: Option<Change>,
    /// The id of the graph node that it concerns.
    pub graph_node: Option<String>,
}

/// A config version that may have caused a problem.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Change {
    /// Its number.
    pub version: u64,
    /// When it was committed.
    pub time_ms: u64,
    /// Its author.
    pub author: String,
    /// The author's message, or empty.
    pub message: String,
}

/// How urgent an event or a problem is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// It needs no action.
    #[default]
    Info,
    /// It may need action.
    Warning,
    /// Something has failed.
    Error,
}

impl Problem {
    /// What identifies it.
    pub fn key(&self) -> Key {
        (self.code.clone(), self.subject.clone())
    }
}

/// The subject for a resource that is named `Kind/name` or `Kind/namespace/name`. The clusters and
/// virtual hosts that are generated for a Service stand for that Service.
pub fn resource_subject(resource: &str) -> String {
    let Some((kind, name)) = resource.split_once('/') else {
        return resource.to_owned();
    };
    let (namespace, name) = name.split_once('/').unwrap_or(("default", name));
    let (kind, name) = match name.strip_prefix("service:") {
        Some(rest) => ("Service", rest.split(':').next().unwrap_or(rest)),
        None => (kind, name),
    };
    match namespace {
        "default" => format!("{kind}/{name}"),
        _ => format!("{kind}/{namespace}/{name}"),
    }
}
