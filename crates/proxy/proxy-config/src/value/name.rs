//! Resource names, and references between resources.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

pub use model::ResourceName;

use super::{ValueError, text_form};

/// The namespace of resources that specify none.
pub const DEFAULT_NAMESPACE: &str = "default";

/// The name of a resource or namespace: 1 to 63 letters, digits, `-`, `_` or `.`, starting with a
/// letter or digit.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Name(Arc<str>);

impl Name {
    /// The name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The name of an implicit cluster, which is outside the syntax that users can write.
    pub(crate) fn generated(name: Arc<str>) -> Self {
        Self(name)
    }

    /// The shared text.
    pub(crate) fn shared(&self) -> &Arc<str> {
        &self.0
    }

    /// This name, qualified with `namespace`.
    pub fn within(&self, namespace: &Arc<str>) -> ResourceName {
        ResourceName {
            namespace: namespace.clone(),
            name: self.0.clone(),
        }
    }
}

impl Default for Name {
    fn default() -> Self {
        Self(DEFAULT_NAMESPACE.into())
    }
}

impl FromStr for Name {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let is_valid = (1..=63).contains(&text.len())
            && text
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
            && text.as_bytes()[0].is_ascii_alphanumeric();
        if is_valid {
            return Ok(Self(text.into()));
        }
        Err(ValueError(format!(
            "{text:?} is not a name; use 1 to 63 letters, digits, `-`, `_` or `.`, starting with a \
             letter or digit"
        )))
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

text_form!(
    Name,
    "1 to 63 letters, digits, `-`, `_` or `.`, starting with a letter or digit.",
    "^[A-Za-z0-9][A-Za-z0-9_.-]{0,62}$"
);

/// A reference to a resource of a known kind: `name` in the referrer's namespace, or
/// `namespace/name`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Reference {
    namespace: Option<Name>,
    name: Name,
}

impl Reference {
    /// Refers to `name` in the referrer's namespace.
    pub(crate) fn local(name: Name) -> Self {
        Self {
            namespace: None,
            name,
        }
    }

    /// The name without the namespace.
    pub fn name(&self) -> &str {
        self.name.shared()
    }

    /// Resolves a reference made from `namespace`.
    pub fn resolve(&self, namespace: &Arc<str>) -> ResourceName {
        let namespace = self.namespace.as_ref().map_or(namespace, Name::shared);
        ResourceName {
            namespace: namespace.clone(),
            name: self.name.shared().clone(),
        }
    }
}

impl FromStr for Reference {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        Ok(match text.split_once('/') {
            Some((namespace, name)) => Self {
                namespace: Some(namespace.parse()?),
                name: name.parse()?,
            },
            None => Self {
                namespace: None,
                name: text.parse()?,
            },
        })
    }
}

impl fmt::Display for Reference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(namespace) = &self.namespace {
            write!(f, "{namespace}/")?;
        }
        self.name.fmt(f)
    }
}

text_form!(
    Reference,
    "The name of a resource. Write `namespace/name` for a resource in another namespace.",
    "^([A-Za-z0-9][A-Za-z0-9_.-]{0,62}/)?[A-Za-z0-9][A-Za-z0-9_.-]{0,62}$"
);
