//! How a resource depends on others: the references that it makes, and what it claims exclusively.
//!
//! Each kind describes these, and linking checks them without knowing the kind.

use std::fmt::Display;
use std::sync::Arc;

use super::Kind;
use crate::kind::resource::{Resource, ResourceId};
use crate::value::address::Address;
use crate::value::host::Authority;
use crate::value::name::{Name, Reference};

/// Checks a resource (first) against another (second), and returns `problem; remedy` if it fails.
pub(crate) type PairCheck<'a> = Box<dyn Fn(&Resource, &Resource) -> Option<String> + 'a>;

/// Selects references by their target.
pub(crate) type IsWanted<'a> = &'a dyn Fn(&ResourceId) -> bool;

/// A reference to another resource, which must exist.
pub struct Dependency<'a> {
    /// The resource that is referred to.
    pub target: ResourceId,
    /// The reference as it was written.
    pub(crate) written: &'a dyn Display,
    /// The field that holds the reference.
    pub path: String,
    /// Whether this field can only refer to the referrer's own namespace.
    pub(crate) is_namespace_local: bool,
    /// Further requirements on the target.
    pub(crate) rules: Vec<Rule<'a>>,
}

/// A requirement on the target of a [`Dependency`].
pub(crate) struct Rule<'a> {
    /// The field at which a violation is reported, if not the reference itself.
    pub(crate) path: Option<String>,
    pub(crate) check: PairCheck<'a>,
}

impl<'a> Dependency<'a> {
    pub(crate) fn new(
        kind: Kind,
        reference: &'a Reference,
        namespace: &Arc<str>,
        path: String,
    ) -> Self {
        let name = reference.resolve(namespace);
        Self {
            target: ResourceId { kind, name },
            written: reference,
            path,
            is_namespace_local: false,
            rules: Vec::new(),
        }
    }

    /// Adds a requirement. `check` receives the referrer and the target.
    pub(crate) fn require(
        self,
        check: impl Fn(&Resource, &Resource) -> Option<String> + 'a,
    ) -> Self {
        self.require_at(None, check)
    }

    /// Like `require`, but a violation is reported at `path`, if one is given.
    pub(crate) fn require_at(
        mut self,
        path: Option<String>,
        check: impl Fn(&Resource, &Resource) -> Option<String> + 'a,
    ) -> Self {
        let check = Box::new(check);
        self.rules.push(Rule { path, check });
        self
    }
}

/// Something that two resources on the same node may not be able to share.
pub(crate) struct Claim<'a> {
    pub(crate) key: ClaimKey,
    /// The field that makes the claim.
    pub(crate) path: String,
    /// Decides whether the claimant conflicts with another resource that has the same key and could
    /// be on the same node.
    pub(crate) conflict: PairCheck<'a>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ClaimKey {
    Port(u16),
    Domain(Authority),
    Instance(Address),
    SettingsOf(Name),
    Prefix(String),
}
