//! Editions: the one switch for defaults that change between releases.
//!
//! To change a default, make it depend on `CompiledConfig::edition`, or on the edition in
//! `CompiledDefaults` if it is compiled into resources, and describe it in `upgrade.md`.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The release whose defaults a mesh follows. An upgrade never changes it.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize, JsonSchema,
)]
pub enum Edition {
    /// The defaults of Skein 0.1 and 0.2.
    #[default]
    #[serde(rename = "v0.2")]
    V0_2,
    /// The defaults of Skein 0.3, which `docs/operate/upgrade.md` lists.
    #[serde(rename = "v0.3")]
    V0_3,
    /// The defaults of Skein 0.4, which `docs/operate/upgrade.md` lists.
    #[serde(rename = "v0.4")]
    #[schemars(extend("x-since" = "0.4"))]
    V0_4,
    /// The defaults of Skein 0.5, which `docs/operate/upgrade.md` lists.
    #[serde(rename = "v0.5")]
    #[schemars(extend("x-since" = "0.5"))]
    V0_5,
}

impl Edition {
    /// The edition of new meshes.
    pub const LATEST: Self = Self::V0_5;
    /// How an operator switches to [`Self::LATEST`].
    pub const UPGRADE_ADVICE: &str = "read what later editions change in the changelog, then set \
        `edition: v0.5` in the Defaults resource with `skein config edit`";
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
