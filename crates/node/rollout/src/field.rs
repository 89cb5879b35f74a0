//! The changed fields of the config, and what would exercise each.

use serde::{Deserialize, Serialize};

use crate::series::Series;

/// A changed field that can affect traffic.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Field {
    /// Its resource and path, such as `VirtualHost/shop routes[0].retry`.
    pub name: String,
    /// The traffic that it applies to.
    pub series: Vec<Series>,
    /// Any one of these exercises it. Empty if a stage cannot recognize what does.
    pub needs: Vec<Exercise>,
}

/// Traffic or a check that puts a field to use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Exercise {
    /// Any request, connection or handshake that is served.
    Traffic,
    /// Instances that are healthy with their new Settings.
    Instances,
    /// A node's check of its listeners.
    Listeners,
    /// A node's check of their certificates.
    Certificates,
    /// A node's check of served directories.
    Files,
    /// A node's check of endpoints and probes.
    Endpoints,
    /// A node's check of the providers that filters call.
    Providers,
}
