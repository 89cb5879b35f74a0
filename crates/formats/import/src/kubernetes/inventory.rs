//! The core Kubernetes objects that routes and policies refer to: Services, workloads, Namespaces,
//! Secrets and ConfigMaps.

use std::collections::BTreeMap;

use super::annotations;
use super::endpoints::Endpoints;
use super::object::{Id, Object};
use super::read::{Labels, labels, port, selects, text};
use crate::field::Field;
use crate::finding::Impact::{Behavior, Security};
use crate::value::unique;

#[derive(Debug, Default)]
pub(crate) struct Inventory<'a> {
    pub(crate) services: BTreeMap<Id, KubeService<'a>>,
    pub(crate) workloads: Vec<Workload<'a>>,
    pub(crate) namespaces: BTreeMap<String, Labels>,
    pub(crate) secrets: BTreeMap<Id, Field<'a>>,
    pub(crate) config_maps: BTreeMap<Id, Field<'a>>,
    endpoints: Vec<Endpoints<'a>>,
}

#[derive(Debug)]
pub(crate) struct KubeService<'a> {
    pub(crate) field: Field<'a>,
    pub(crate) ports: Vec<ServicePort<'a>>,
    pub(crate) selector: Labels,
    pub(crate) external_name: Option<&'a str>,
    /// Whether its name resolves to the pods, so that no port is translated.
    pub(crate) is_headless: bool,
}

#[derive(Debug)]
pub(crate) struct ServicePort<'a> {
    pub(crate) number: u16,
    pub(crate) name: Option<&'a str>,
    /// The port of the pods, unless it is given by name.
    pub(crate) target: Option<u16>,
    target_name: Option<&'a str>,
    pub(crate) is_tcp: bool,
    pub(crate) app_protocol: Option<&'a str>,
}

/// The pods of a Deployment or a similar object.
#[derive(Debug)]
pub(crate) struct Workload<'a> {
    pub(crate) namespace: String,
    pub(crate) labels: Labels,
    pub(crate) service_account: &'a str,
    /// The ports of all containers.
    ports: Vec<Field<'a>>,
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
            ("", "Endpoints") => self.endpoints.extend(Endpoints::of_subsets(object)),
            ("discovery.k8s.io", "EndpointSlice") => {
                self.endpoints.extend(Endpoints::of_slice(object))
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
        let consequence =
            "Skein starts no workloads, and reads only their labels, ports and service accounts";
        object.field.dropped(Behavior, consequence);
        self.workloads.extend(pod.map(|pod| {
            Workload {
                namespace: object.id.namespace.clone(),
                labels: labels(pod, "metadata.labels"),
                service_account: text(pod, "spec.service_account_name").unwrap_or("default"),
                ports: pod
                    .list("spec.containers")
                    .iter()
                    .flat_map(|it| it.list("ports"))
                    .collect(),
            }
        }));
    }

    /// The port `number` of a Service, or else its first.
    pub(crate) fn port(&self, service: &Id, number: Option<u16>) -> Option<&ServicePort<'a>> {
        let mut ports = self.services.get(service)?.ports.iter();
        ports.find(|port| number.is_none_or(|number| number == port.number))
    }

    fn endpoints_of(&self, id: &Id, number: Option<u16>) -> Vec<&Endpoints<'a>> {
        let name = self.port(id, number).map(|port| port.name);
        let all = self.endpoints.iter();
        all.filter(|it| it.service == *id && Some(it.port_name) == name)
            .collect()
    }

    /// The addresses of a Service without a selector. Those of any other change with its pods.
    pub(crate) fn fixed_addresses(&self, id: &Id, number: Option<u16>) -> Vec<String> {
        let is_fixed = self
            .services
            .get(id)
            .is_some_and(|it| it.selector.is_empty());
        let endpoints = self
            .endpoints_of(id, number)
            .into_iter()
            .filter(|_| is_fixed);
        unique(endpoints.flat_map(Endpoints::addresses))
    }

    /// The port of the pods behind a Service's port, if the input has it.
    pub(crate) fn pod_port(&self, id: &Id, number: Option<u16>) -> Option<u16> {
        let Some(declared) = self.port(id, number) else {
            return number;
        };
        let listed = self.endpoints_of(id, number).first().map(|it| it.port);
        listed.or(declared.target).or_else(|| {
            let mut ports = self.workloads_of(id).into_iter().flat_map(|it| &it.ports);
            port(
                *ports.find(|it| text(**it, "name") == declared.target_name)?,
                "container_port",
            )
        })
    }

    /// Whether a Service or its port does not exist. The input is taken to have all Services of a
    /// namespace only if it has some of them and the Namespace itself.
    pub(crate) fn lacks(&self, id: &Id, number: Option<u16>) -> bool {
        match self.services.get(id) {
            Some(service) => {
                service.external_name.is_none()
                    && !service.ports.is_empty()
                    && self.port(id, number).is_none()
            }
            None => {
                self.namespaces.contains_key(&id.namespace)
                    && self.services.keys().any(|it| it.namespace == id.namespace)
            }
        }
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
        report_unconverted(field);
        let read_port = |item: Field<'a>| {
            let number = port(item, "port")?;
            Some(ServicePort {
                number,
                name: text(item, "name"),
                target: text(item, "target_port").map_or(Some(number), |it| it.parse().ok()),
                target_name: text(item, "target_port"),
                is_tcp: text(item, "protocol").is_none_or(|it| it.eq_ignore_ascii_case("TCP")),
                app_protocol: text(item, "app_protocol"),
            })
        };
        let mut ports: Vec<_> = field
            .list("spec.ports")
            .into_iter()
            .filter_map(read_port)
            .collect();
        ports.sort_by_key(|port| !port.is_tcp);
        Self {
            field,
            ports,
            is_headless: text(field, "spec.cluster_ip") == Some("None"),
            selector: labels(field, "spec.selector"),
            external_name: text(field, "spec.external_name"),
        }
    }
}

/// Reports the settings of a Service that affect traffic and are not carried over.
fn report_unconverted(field: Field<'_>) {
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
            "spec.internal_traffic_policy",
            &["Cluster"][..],
            "calls may go to instances on other nodes",
        ),
        (
            "spec.session_affinity",
            &["None"][..],
            "clients are not pinned to an instance; set `balance: ip_hash`",
        ),
    ] {
        let value = field.at(path);
        if let Some(value) = value.filter(|it| it.text().is_some_and(|it| !ordinary.contains(&it)))
        {
            value.dropped(Behavior, consequence);
        }
    }
    field.drop_all(&[
        (
            "spec.external_ips",
            Behavior,
            "only Gateways become listeners, so these addresses are not served",
        ),
        (
            "spec.traffic_distribution",
            Behavior,
            "Skein chooses the endpoint; see `prefer_zone`",
        ),
    ]);
}
