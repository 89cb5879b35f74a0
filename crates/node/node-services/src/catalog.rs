//! Read access to the mesh's services, their addresses and their instances, as this node sees them.

mod zone;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use mesh_report::view::{InstanceHealth, InstanceRow, ServiceInstances};
use node_base::state::active_config::ActiveConfig;
use proxy_config::compiled::{
    CompiledConfig, Endpoint, Labels, ResourceName, Service, ServicePort,
};
use proxy_server::{ProxyServer, ServiceListeners};
use tokio::sync::watch;

use crate::health::{Conditions, Unreachable};

/// Cheap to clone. No call blocks.
#[derive(Clone)]
pub struct Catalog {
    pub proxy: Arc<ProxyServer>,
    pub active: watch::Receiver<Arc<ActiveConfig>>,
    pub listeners: watch::Receiver<Arc<ServiceListeners>>,
    pub(crate) conditions: watch::Receiver<Conditions>,
    pub(crate) unreachable: watch::Sender<Unreachable>,
}

/// A registered instance.
pub(crate) struct Listed {
    pub(crate) endpoint: Endpoint,
    pub(crate) condition: InstanceHealth,
    is_unreachable: bool,
}

impl Catalog {
    /// The service's part of the `instances` view.
    pub fn describe(&self, service: &Service) -> ServiceInstances {
        let listed = self.instances_of(service);
        let mut instances: Vec<_> = listed.iter().filter_map(Listed::row).collect();
        instances.sort_by(|a, b| (&a.node, &a.address).cmp(&(&b.node, &b.address)));
        let named = service.all_ports.iter().filter(|it| it.name.is_some());
        ServiceInstances {
            name: format!("{}/{}", service.name.namespace, service.name.name),
            host: service.host(),
            protocol: service.protocol.as_str().to_owned(),
            address: self.listeners.borrow().address_of(&service.name),
            ports: service.ports.to_vec(),
            named_ports: named.map(ToString::to_string).collect(),
            instances,
            ..ServiceInstances::default()
        }
    }

    /// The service port of each node that has registered an instance, by the node's name.
    pub fn service_ports(&self) -> BTreeMap<String, SocketAddr> {
        let config = self.config();
        let listed = config
            .services
            .values()
            .flat_map(|it| self.instances_of(it));
        let instances = listed.filter_map(|it| it.endpoint.instance);
        instances.map(|it| (it.node.to_string(), it.via)).collect()
    }

    /// The nodes of other zones that this one cannot dial, each with a warning for the status.
    pub fn unreachable(&self) -> Unreachable {
        self.unreachable.borrow().clone()
    }

    pub fn config(&self) -> Arc<CompiledConfig> {
        Arc::clone(&self.active.borrow().compiled.config)
    }

    /// The condition of the instance that has this address in a Service's cluster, if it is listed.
    pub fn condition(&self, cluster: &str, address: SocketAddr) -> Option<InstanceHealth> {
        self.conditions
            .borrow()
            .get(cluster)?
            .get(&address)
            .copied()
    }

    /// Whether callers can use an instance of `service`, apart from the one with the id `except`.
    pub(crate) fn has_eligible(&self, service: &ResourceName, except: Option<&str>) -> bool {
        let is_other = |it: &Listed| {
            it.endpoint
                .instance
                .iter()
                .all(|it| Some(&*it.id) != except)
        };
        let config = self.config();
        let listed = config.services.get(service).map(|it| self.instances_of(it));
        (listed.iter().flatten()).any(|it| it.condition.is_eligible() && is_other(it))
    }

    pub(crate) fn instances_of(&self, service: &Service) -> Vec<Listed> {
        let mut seen = BTreeSet::new();
        let all = service
            .all_ports
            .iter()
            .flat_map(|it| self.instances_at(it));
        all.filter(|it| seen.insert(it.endpoint.address)).collect()
    }

    /// The instances that offer this port.
    fn instances_at(&self, port: &ServicePort) -> Vec<Listed> {
        let key = &port.outbound.key;
        let (cluster, conditions) = (self.proxy.cluster(key), self.conditions.borrow().clone());
        let unreachable = self.unreachable.borrow();
        let listed = |endpoint: &Endpoint| {
            let condition = conditions.get(key).and_then(|it| it.get(&endpoint.address));
            Listed {
                endpoint: endpoint.clone(),
                condition: condition.copied().unwrap_or_default(),
                is_unreachable: (endpoint.instance.iter())
                    .any(|it| unreachable.contains_key(&it.node)),
            }
        };
        let endpoints = cluster.iter().flat_map(|cluster| cluster.endpoints.iter());
        endpoints.map(listed).collect()
    }
}

impl Listed {
    fn row(&self) -> Option<InstanceRow> {
        let (endpoint, instance) = (&self.endpoint, self.endpoint.instance.as_ref()?);
        Some(InstanceRow {
            id: instance.id.to_string(),
            node: instance.node.to_string(),
            name: instance.name().into(),
            address: instance.shown_address(),
            isolated: instance.is_isolated(),
            ports: instance
                .details
                .ports
                .iter()
                .map(ToString::to_string)
                .collect(),
            zone: endpoint.zone.as_deref().unwrap_or_default().to_owned(),
            weight: endpoint.weight,
            labels: label_map(&endpoint.labels),
            state: self.condition,
            unreachable: self.is_unreachable,
        })
    }
}

/// The labels as the API and the views carry them.
pub(crate) fn label_map(labels: &Labels) -> BTreeMap<String, String> {
    let pair = |name: &Arc<str>| Some((name.to_string(), labels.value(name)?.to_string()));
    labels.names().filter_map(pair).collect()
}
