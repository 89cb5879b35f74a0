//! ServiceEntries: the ports and endpoints of hosts that Kubernetes does not know.

use serde_json::{Value, json};

use super::host::check_export;
use crate::field::Field;
use crate::finding::Impact::{Behavior, Routing, Security, Telemetry};
use crate::kubernetes::object::Object;
use crate::kubernetes::read::{
    Labels, compact, keyword, labels, number, port, required, selects, text, texts,
};
use crate::kubernetes::service::Protocol;

#[derive(Debug)]
pub(super) struct ServiceEntry<'a> {
    pub(super) spec: Field<'a>,
    pub(super) namespace: String,
    pub(super) hosts: Vec<String>,
    pub(super) ports: Vec<EntryPort<'a>>,
    /// Whether the proxy chooses the endpoint, rather than the caller.
    pub(super) is_resolved: bool,
    pub(super) subject_alt_names: Vec<&'a str>,
    endpoints: Vec<Endpoint<'a>>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct EntryPort<'a> {
    pub(super) number: u16,
    pub(super) target: u16,
    pub(super) protocol: Option<Protocol>,
    name: Option<&'a str>,
}

#[derive(Debug)]
struct Endpoint<'a> {
    address: &'a str,
    /// Port numbers, by the name of the entry's port.
    ports: Labels,
    labels: Labels,
    weight: Option<u64>,
    zone: Option<&'a str>,
}

impl<'a> ServiceEntry<'a> {
    pub(super) fn read(object: &Object<'a>) -> Option<Self> {
        let spec = required(object.field, "spec", object.spec(&[]))?;
        check_export(spec, Behavior);
        spec.drop_all(&[
            (
                "workload_selector",
                Routing,
                "pods do not become endpoints; pass --cluster-endpoint, or run them as a Service",
            ),
            (
                "addresses",
                Behavior,
                "Skein intercepts no addresses, so callers connect to these directly",
            ),
        ]);
        if let Some(field) = spec
            .get("location")
            .filter(|it| it.keyword().as_deref() == Some("MESH_INTERNAL"))
        {
            field.differs(
                Security,
                "the host becomes a Cluster, which gets no mutual TLS; run its endpoints as \
                 instances of a Service",
            );
        }
        let read_port = |field: Field<'a>| {
            let number = required(field, "number", port(field, "number"))?;
            Some(EntryPort {
                number,
                target: port(field, "target_port").unwrap_or(number),
                protocol: text(field, "protocol").and_then(Protocol::named),
                name: text(field, "name"),
            })
        };
        let resolution = keyword(spec, "resolution");
        Some(Self {
            spec,
            namespace: object.id.namespace.clone(),
            hosts: texts(spec, "hosts")
                .into_iter()
                .map(str::to_ascii_lowercase)
                .collect(),
            ports: spec
                .list("ports")
                .into_iter()
                .filter_map(read_port)
                .collect(),
            is_resolved: !matches!(resolution.as_deref(), None | Some("NONE" | "DYNAMIC_DNS")),
            subject_alt_names: texts(spec, "subject_alt_names"),
            endpoints: spec
                .list("endpoints")
                .into_iter()
                .filter_map(Endpoint::read)
                .collect(),
        })
    }

    /// The port `number`, or else the first.
    pub(super) fn port(&self, number: Option<u16>) -> Option<EntryPort<'a>> {
        let mut ports = self.ports.iter().copied();
        ports.find(|port| number.is_none_or(|number| number == port.number))
    }

    pub(super) fn has_endpoints(&self) -> bool {
        !self.endpoints.is_empty()
    }

    /// The listed endpoints that have the labels of `subset`.
    pub(super) fn endpoints(&self, port: EntryPort<'_>, subset: &Labels) -> Vec<Value> {
        let selected = self
            .endpoints
            .iter()
            .filter(|it| selects(subset, &it.labels));
        selected.map(|endpoint| endpoint.to_json(port)).collect()
    }
}

impl<'a> Endpoint<'a> {
    fn read(field: Field<'a>) -> Option<Self> {
        field.drop_all(&[
            (
                "network",
                Routing,
                "Skein connects to the address directly, not through that network's gateway",
            ),
            (
                "service_account",
                Telemetry,
                "an endpoint of a Cluster has no identity",
            ),
        ]);
        Some(Self {
            address: required(field, "address", text(field, "address"))?,
            ports: labels(field, "ports"),
            labels: labels(field, "labels"),
            weight: number(field, "weight").filter(|weight| *weight > 1),
            // A locality is `region/zone/subzone`.
            zone: text(field, "locality").and_then(|it| it.split('/').take(2).last()),
        })
    }

    fn to_json(&self, port: EntryPort<'_>) -> Value {
        let own = port.name.and_then(|name| self.ports.get(name)).cloned();
        let number = own.unwrap_or_else(|| port.target.to_string());
        let address = match self.address.strip_prefix("unix://") {
            Some(path) => format!("unix:{path}"),
            None if self.address.contains(':') => format!("[{}]:{number}", self.address),
            None => format!("{}:{number}", self.address),
        };
        match (self.weight, self.zone) {
            (None, None) => json!(address),
            (weight, zone) => {
                compact(json!({ "address": address, "weight": weight, "zone": zone })).into()
            }
        }
    }
}
