//! The `instance` field of a registration, which makes it an instance of a Service.
//!
//! An instance's details are stored as reserved labels. Version 0.2 rejects a registration with an
//! unknown field, but its servers store any label, and its callers can use such an instance.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::NodeName;
use serde::{Deserialize, Serialize};

use crate::kind::cluster::instance::{Instance, InstanceDetails};
use crate::kind::cluster::offer::Offer;
use crate::value::address::Address;
use crate::value::service_host::is_dns_label;

const NAME_LABEL: &str = "skein/name";
const PORTS_LABEL: &str = "skein/ports";
const BOUND_LABEL: &str = "skein/bound";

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

    pub(super) fn instance(
        self,
        id: &Arc<str>,
        address: Address,
        labels: &mut BTreeMap<String, String>,
    ) -> Result<Instance, String> {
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
            details: InstanceDetails::take_labels(labels)
                .ok_or("labels: those that start with `skein/` are reserved; rename yours")?,
        })
    }
}

impl InstanceDetails {
    /// Sets or removes each of the reserved labels.
    pub fn write_labels(&self, labels: &mut BTreeMap<String, String>) {
        let Self { name, ports, bound } = self;
        let ports = Vec::from_iter(ports.iter().map(Offer::to_string));
        for (label, value) in [
            (NAME_LABEL, name.as_deref().map(str::to_owned)),
            (PORTS_LABEL, (!ports.is_empty()).then(|| ports.join(","))),
            (BOUND_LABEL, bound.map(|ip| ip.to_string())),
        ] {
            match value {
                Some(value) => labels.insert(label.to_owned(), value),
                None => labels.remove(label),
            };
        }
    }

    /// Removes the reserved labels and reads them; `None` if one is malformed.
    pub fn take_labels(labels: &mut BTreeMap<String, String>) -> Option<Self> {
        let [name, ports, bound] =
            [NAME_LABEL, PORTS_LABEL, BOUND_LABEL].map(|it| labels.remove(it));
        let ports = ports.iter().flat_map(|it| it.split(',')).map(Offer::parse);
        let details = Self {
            name: name.map(Into::into),
            ports: ports.collect::<Option<_>>()?,
            bound: bound.map(|ip| ip.parse()).transpose().ok()?,
        };
        details
            .name
            .as_deref()
            .is_none_or(is_dns_label)
            .then_some(details)
    }
}
