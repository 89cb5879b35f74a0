//! Editions: the one switch for defaults that change between releases.
//!
//! To change a default, make it depend on `CompiledConfig::edition`, and describe it at the variant
//! of the unreleased edition.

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
    /// A Listener with `bind: ":port"` serves both IPv4 and IPv6, unless `--proxy-ip` names a
    /// single address. A Listener removes the forwarded headers of peers that are not trusted
    /// proxies, and its routes and filters see the peer in `x-forwarded-for`.
    /// A node without `--https-proxy` follows the variable `HTTPS_PROXY`.
    /// A range delete that starts outside `/skein/` is refused if it covers config.
    /// Service calls keep their URLs and forwarded headers, and the listener settings of Defaults
    /// do not apply to them. They reach an instance on IPv4 loopback from 127.0.0.6.
    /// A Listener refuses requests for hosts under `.skein`. DNS gives local clients the mesh
    /// addresses of instances that listen on loopback.
    /// Clusters, probes and static instances cannot connect to an instance of another namespace on
    /// their node. Edge routes to a Service with an Authorization must be in its namespace, in
    /// `default` or in its `edge_namespaces`.
    #[serde(rename = "v0.3")]
    V0_3,
    /// A roll-out is refused until it is accepted if it removes or bypasses a protection, or has a
    /// failure that only Skein 0.4 predicts. A completed roll-out is reverted if it does harm
    /// within the policy's `watch` time.
    /// An outage extends an OIDC session by at most an hour, unless the filter sets `max_stale`.
    /// Static files follow links anywhere within `--files-root`, and their built-in content types
    /// have no charset.
    /// Calls to a Service stay in the caller's zone while any instance there is healthy.
    #[serde(rename = "v0.4")]
    #[schemars(extend("x-since" = "0.4"))]
    V0_4,
}

impl Edition {
    /// The edition of new meshes.
    pub const LATEST: Self = Self::V0_4;
    /// How an operator switches to [`Self::LATEST`].
    pub const UPGRADE_ADVICE: &str = "read what later editions change in the changelog, then set \
        `edition: v0.4` in the Defaults resource with `skein config edit`";
}

impl fmt::Display for Edition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::V0_2 => "v0.2",
            Self::V0_3 => "v0.3",
            Self::V0_4 => "v0.4",
        })
    }
}
