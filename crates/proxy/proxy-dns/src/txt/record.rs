//! A TXT record, in the form that the caller stores.

use hickory_proto::rr::Name;
use serde::{Deserialize, Serialize};

/// One value of a TXT name. Both names are fully qualified.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxtRecord {
    /// The zone that contains the name.
    pub zone: String,
    /// Consists of letters, digits, `-`, `_` and `.`, and does not start with `-`.
    pub name: String,
    /// The text.
    pub value: String,
}

pub(super) fn parse(name: &str) -> Result<Name, String> {
    Name::from_ascii(name).map_err(|error| format!("invalid name {name}: {error}"))
}
