//! A server's xDS port and its clients.

use serde::{Deserialize, Serialize};

use crate::view::{XdsAuthentication, XdsClient, XdsUnsupported};

/// The state of one node's xDS port.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct XdsReport {
    /// The advertised address.
    pub address: String,
    /// What clients must present.
    pub authentication: XdsAuthentication,
    /// The config revision that it has translated. Version 0.2 omits it.
    pub config_revision: Option<u64>,
    /// The number of connected clients.
    pub connected: usize,
    /// A bounded selection of them, those with a NACK first.
    pub clients: Vec<XdsClient>,
    /// What the config of the connected clients lacks.
    pub unsupported: Vec<XdsUnsupported>,
}
