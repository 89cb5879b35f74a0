//! The identity of the calling side of a service call.

use std::fmt;
use std::str::FromStr;

use crate::value::ValueError;
use crate::value::name::{DEFAULT_NAMESPACE, Reference, ResourceName};

/// The name of [`Caller::Edge`], which no Service can have.
pub const EDGE: &str = "edge";

/// Who makes a service call. Cheap to clone.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Caller {
    /// A process of this Service.
    Service(ResourceName),
    /// A listener that forwards traffic from outside the mesh.
    Edge,
    /// A server that relays `skein forward`. No config can name it.
    Forward,
}

impl FromStr for Caller {
    type Err = ValueError;

    /// Reads `edge`, `NAME` in the default namespace, or `NAMESPACE/NAME`.
    fn from_str(text: &str) -> Result<Self, ValueError> {
        if text == EDGE {
            return Ok(Self::Edge);
        }
        let reference: Reference = text.parse()?;
        Ok(Self::Service(reference.resolve(&DEFAULT_NAMESPACE.into())))
    }
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Service(name) => name.fmt(f),
            Self::Edge => f.write_str(EDGE),
            Self::Forward => f.write_str("skein:forward"),
        }
    }
}
