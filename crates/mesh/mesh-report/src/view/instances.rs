//! The `instances` view: services with their instances. Parameters: `service`, `limit`, and
//! `settings` (`true` asks every node for its settings, keys, holders and probes).

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use crate::cause::Cause;
use crate::view::common::Origin;
use crate::view::keys::ServiceKeys;
use crate::view::settings::{ServiceSettings, SettingsRow};

/// The services of the mesh, as the responding node sees them.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Instances {
    /// Where the view comes from.
    pub origin: Origin,
    /// The services, by namespace and name.
    pub services: Vec<ServiceInstances>,
    /// The number of services beyond the limit.
    pub omitted: usize,
    /// The store's revision with which the keys of instances were compared. `None` if the nodes
    /// were not asked, and from a server of 0.6.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keys_revision: Option<i64>,
}

/// One service.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct ServiceInstances {
    /// `namespace/name`.
    pub name: String,
    /// The host name that callers use.
    pub host: String,
    /// What its instances speak: `http`, `http2` or `tcp`.
    pub protocol: String,
    /// Its loopback address on the responding node, if that is bound.
    pub address: Option<Ipv4Addr>,
    /// The ports of that address.
    pub ports: Vec<u16>,
    /// Those that have a name, as `NAME=NUMBER/PROTOCOL`.
    pub named_ports: Vec<String>,
    /// Its registered instances, by node and address.
    pub instances: Vec<InstanceRow>,
    /// Its Settings, if it has any or an instance still runs some.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub settings: Option<ServiceSettings>,
    /// Its commands and containers that take Settings, even if it has none. `None` if the nodes
    /// were not asked, and from a server of 0.3.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub holders: Option<Vec<SettingsRow>>,
    /// The probes of its instances, including those that have never passed and so are unregistered.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub probes: Vec<ProbeRow>,
    /// Its keys, if it has any and the nodes were asked.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keys: Option<ServiceKeys>,
}

/// The probe of one instance.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct ProbeRow {
    /// The node that runs the instance.
    pub node: String,
    /// What that node reports.
    #[serde(flatten)]
    pub report: InstanceProbe,
}

/// The last result of the probe in a node's config. A changed probe has neither passed nor failed
/// until it has run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct InstanceProbe {
    /// The Service, as `namespace/name`.
    pub service: String,
    /// The id under which the instance registers.
    pub instance: String,
    /// Where it listens.
    pub address: String,
    /// The verdict, which changes only after several equal results.
    pub is_healthy: bool,
    /// Whether the last check has passed.
    pub has_passed: bool,
    /// Why the last check has failed.
    pub failure: Option<String>,
    /// The code of that cause, which 0.6 does not report.
    #[cfg_attr(test, schemars(with = "Option<String>"))]
    pub cause: Option<Cause>,
}

impl ProbeRow {
    /// Names the instance and the cause, if its last check has failed.
    pub fn failure(&self) -> Option<String> {
        let (address, cause) = (&self.report.address, self.report.failure.as_ref()?);
        Some(format!(
            "{address} on {} fails its probe ({cause})",
            self.node
        ))
    }
}

/// One registered instance.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct InstanceRow {
    /// The last part of its key in the store.
    pub id: String,
    /// Its name under `instances.skein`.
    pub name: String,
    /// The node that runs it.
    pub node: String,
    /// Where it listens on that node.
    pub address: String,
    /// Whether it runs in a network namespace of its own.
    pub isolated: bool,
    /// The ports that it offers, as `NUMBER` or `NAME=NUMBER`; empty if `address` has the only one.
    pub ports: Vec<String>,
    /// That node's zone.
    pub zone: String,
    /// Its relative share of traffic.
    pub weight: u32,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
    /// Its health.
    pub state: InstanceHealth,
    /// Whether it is in another zone than the responding node, which cannot dial it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub unreachable: bool,
}

/// What a node knows about the health of a registered instance.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum InstanceHealth {
    /// It passes its probe.
    Healthy,
    /// It fails its probe, is draining, or has stopped.
    Unhealthy,
    /// Gossip has lost its node.
    NodeDown,
    /// Its node has not reported on it yet.
    #[default]
    #[serde(other)]
    Unknown,
}

impl InstanceHealth {
    /// Whether the instance gets calls.
    pub fn is_eligible(self) -> bool {
        matches!(self, Self::Healthy | Self::Unknown)
    }
}
