//! The values of the Defaults' field `edition`. Only the [migration](crate::migration) reads them.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The release whose defaults a config was written for.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
pub enum Edition {
    /// Valid only in config that an earlier release stored.
    #[serde(rename = "v0.2")]
    V0_2,
    /// Valid only in config that an earlier release stored.
    #[serde(rename = "v0.3")]
    V0_3,
    /// Valid only in config that an earlier release stored.
    #[serde(rename = "v0.4")]
    V0_4,
    /// The defaults that every mesh has.
    #[serde(rename = "v0.5")]
    V0_5,
}

impl fmt::Display for Edition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::V0_2 => "v0.2",
            Self::V0_3 => "v0.3",
            Self::V0_4 => "v0.4",
            Self::V0_5 => "v0.5",
        })
    }
}
