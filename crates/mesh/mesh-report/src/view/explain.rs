//! The `explain` view: how the responding node would route a request.
//!
//! Parameters: `url`, `method`, `host`, `client_ip` and any number of `header` (`name: value`).

use serde::{Deserialize, Serialize};

use crate::view::common::Origin;

/// The route of one request.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Explain {
    /// Where the view comes from.
    pub origin: Origin,
    /// What `skein explain -o json` prints.
    #[cfg_attr(test, schemars(extend("x-typescript" = "Explanation")))]
    pub explanation: serde_json::Value,
    /// What `skein explain` prints.
    pub text: String,
}
