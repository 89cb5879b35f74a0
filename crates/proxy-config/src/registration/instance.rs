//! The `instance` field of a registration, which makes it an instance of a Service.

use std::sync::Arc;

use model::NodeName;
use serde::{Deserialize, Serialize};

use crate::kind::cluster::instance::Instance;
use crate::value::address::Address;
use crate::value::service_host::is_dns_label;

/// Where an instance of a Service is reached.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct InstanceFields {
    node: NodeName,
    via: Address,
}

impl InstanceFields {
    pub(super) fn of(instance: &Instance) -> Self {
        Self {
            node: instance.node.clone(),
            via: Address::Ip(instance.via),
        }
    }

    pub(super) fn instance(self, id: &Arc<str>, address: Address) -> Result<Instance, String> {
        let Address::Ip(via) = self.via else {
            return Err("instance.via: not a service port; use ip:port".to_owned());
        };
        if !is_dns_label(id) {
            let text = "the id of an instance is part of a host name; use 1 to 63 lower-case \
                 letters, digits or `-`";
            return Err(text.to_owned());
        }
        Ok(Instance {
            id: id.clone(),
            node: self.node,
            via,
            address,
        })
    }
}
