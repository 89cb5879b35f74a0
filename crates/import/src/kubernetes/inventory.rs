//! The core Kubernetes objects that routes and policies refer to: Services, workloads, Namespaces,
//! Secrets and ConfigMaps.

use std::collections::BTreeMap;

use super::annotations;
use super::object::{Id, Object};
use super::read::{Labels, labels, port, selects, text};
use crate::field::Field;
use crate::finding::Impact::{Behavior, Security};

#[derive(Debug, Default)]
pub(crate) struct Inventory<'a> {
    pub(crate) services: BTreeMap<Id, KubeService<'a>>,
    pub(crate) workloads: Vec<Workload<'a>>,
    pub(crate) namespaces: BTreeMap<String, Labels>,
    pub(crate) secrets: BTreeMap<Id, Field<'a>>,
    pub(crate) config_maps: BTreeMap<Id, Field<'a>>,
}

#[derive(Debug)]
pub(crate) struct KubeService<'a> {
    pub(crate) field: Field<'a>,
    pub(crate) ports: Vec<ServicePort<'a>>,
    pub(crate) selector: Labels,
    pub(crate) external_name: Option<&'a str>,
}

#[derive(Debug)]
pub(crate) struct ServicePort<'a> {
    pub(crate) number: u16,
    pub(crate) name: Option<&'a str>,
    /// The port of the pods, unless it is given by name.
    pub(crate) target: Option<u16>,
    pub(crate) app_protocol: Option<&'a str>,
}

/// The pods of a Deployment or a similar object.
#[derive(Debug)]
pub(crate) struct Workload<'a> {
    pub(crate) namespace: String,
    pub(crate) labels: Labels,
    pub(crate) service_account: &'a str,
}

impl<'a> Inventory<'a> {
    /// Takes the core objects, and returns the others.
    pub(crate) fn collect(mut objects: Vec<Object<'a>>) -> (Self, Vec<Object<'a>>) {
        let mut inventory = Self::default();
        objects.retain(|object| !inventory.add(object));
        (inventory, objects)
    }

    fn add(&mut self, object: &Object<'a>) -> bool {
        let (field, id) = (object.field, object.id.clone());
        match (object.group, object.kind) {
            ("", "Service") => {
                self.services.insert(id, KubeService::read(field));
            }
            ("", "Secret") => {
                self.secrets.insert(id, field);
            }
            ("", "ConfigMap") => {
                self.config_maps.insert(id, field);
            }
            ("", "Namespace") => {
                self.namespaces
                    .insert(id.name, labels(field, "metadata.labels"));
            }
            ("", "ServiceAccount") => {}
            ("", "Pod") => self.add_workload(object, Some(field)),
            ("apps", "Deployment" | "StatefulSet" | "DaemonSet" | "ReplicaSet") => {
                self.add_workload(object, field.at("spec.template"));
            }
            _ => return false,
        }
        field.same();
        true
    }

    fn add_workload(&mut self, object: &Object<'a>, pod: Option<Field<'a>>) {
        let consequence = format!(
            "only the labels and service account of {} `{}` are used; Skein does not start \
             workloads",
            object.kind, object.id.name
        );
        object.field.dropped(Behavior, &consequence);
        self.workloads.extend(pod.map(|pod| Workload {
            namespace: object.id.namespace.clone(),
            labels: labels(pod, "metadata.labels"),
            service_account: text(pod, "spec.service_account_name").unwrap_or("default"),
        }));
    }

    /// The port `number` of a Service, or else its first.
    pub(crate) fn port(&self, service: &Id, number: Option<u16>) -> Option<&ServicePort<'a>> {
        let mut ports = self.services.get(service)?.ports.iter();
        ports.find(|port| number.is_none_or(|number| number == port.number))
    }

    /// The workloads that a Service sends its traffic to.
    pub(crate) fn workloads_of(&self, id: &Id) -> Vec<&Workload<'a>> {
        let selector = self.services.get(id).map(|service| &service.selector);
        let Some(selector) = selector.filter(|selector| !selector.is_empty()) else {
            return Vec::new();
        };
        let workloads = self.workloads.iter();
        workloads
            .filter(|it| it.namespace == id.namespace && selects(selector, &it.labels))
            .collect()
    }
}

impl<'a> KubeService<'a> {
    fn read(field: Field<'a>) -> Self {
        if let Some(metadata) = field.get("metadata") {
            annotations::report_blocking(metadata);
        }
        field.drop_all(&[(
            "spec.load_balancer_source_ranges",
            Security,
            "clients are not restricted to these addresses; add an `authorize` filter to the \
             listener",
        )]);
        for (path, ordinary, consequence) in [
            (
                "spec.type",
                &["ClusterIP", "ExternalName"][..],
                "only Gateways become listeners, so this port is not exposed",
            ),
            (
                "spec.session_affinity",
                &["None"][..],
                "clients are not pinned to an instance; set `balance: ip_hash`",
            ),
        ] {
            let value = field.at(path);
            if let Some(value) =
                value.filter(|it| it.text().is_some_and(|it| !ordinary.contains(&it)))
            {
                value.dropped(Behavior, consequence);
            }
        }
        let read_port = |item: Field<'a>| {
            let number = port(item, "port")?;
            Some(ServicePort {
                number,
                name: text(item, "name"),
                target: text(item, "target_port").map_or(Some(number), |it| it.parse().ok()),
                app_protocol: text(item, "app_protocol"),
            })
        };
        Self {
            field,
            ports: field
                .list("spec.ports")
                .into_iter()
                .filter_map(read_port)
                .collect(),
            selector: labels(field, "spec.selector"),
            external_name: text(field, "spec.external_name"),
        }
    }
}
