//! Types shared by the store, gossip and proxy crates: identifiers, addresses, versions, reasons
//! and reserved key prefixes. It also quotes words for a shell. This crate does no I/O.

mod address;
mod certificates;
pub mod credential;
mod egress;
mod ids;
mod printable;
pub mod reason;
mod reserved;
mod resource_name;
mod service_range;
pub mod shell;
mod version;

pub use address::{Host, HostPort, ParseAddressError};
pub use certificates::{CaSource, ChallengeType};
pub use egress::{EgressHosts, EgressRule, ParseEgressError};
pub use ids::{ConfigRevision, MeshId, NodeId, NodeName, ParseIdError, ParseNameError};
pub use printable::is_unprintable;
pub use reserved::{
    ALARM_PREFIX, CONFIG_PREFIX, ENDPOINT_PREFIX, INTERNAL_PREFIX, KEY_POLICY_PREFIX,
    MODULE_PREFIX, RESERVED_PREFIX, SERVICE_KEYS_PREFIX, SERVICE_PREFIX_ROLE, is_application_key,
};
pub use resource_name::ResourceName;
pub use service_range::{ParseRangeError, ServiceRange};
pub use version::{ParseVersionError, Version};
