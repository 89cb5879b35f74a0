//! Why instances of Services are unhealthy. The proxy knows only that they are.

use std::collections::HashMap;

use mesh_report::cause::Cause;
use mesh_report::report::{EndpointState, Health, Report, ReportRequest};
use mesh_report::view::InstanceHealth;
use node_mesh::reports::ReportPart;
use node_services::LocalInstances;
use node_services::catalog::Catalog;
use proxy_config::compiled::{Cluster, Endpoint};

/// Adds the causes to the endpoints in a report.
#[derive(Clone)]
pub struct InstanceCauses {
    pub catalog: Catalog,
    pub instances: LocalInstances,
}

impl InstanceCauses {
    /// Why an endpoint of a Service's cluster is unhealthy. Only its own node knows why it fails its
    /// probe.
    pub(crate) fn of(&self, cluster: &Cluster, endpoint: &Endpoint) -> Option<Cause> {
        let (service, instance) = (cluster.service.as_ref()?, endpoint.instance.as_ref()?);
        if instance.node == *self.instances.node() {
            return self.instances.cause(&service.name, &instance.id);
        }
        match self.catalog.condition(&cluster.key, endpoint.address)? {
            InstanceHealth::Unhealthy => None,
            InstanceHealth::NodeDown => Some(Cause::NodeDown),
            // Its node does not report a failure, so this node's dials have failed.
            InstanceHealth::Healthy | InstanceHealth::Unknown => Some(Cause::NodeUnreachable),
        }
    }

    fn explain(&self, key: &str, states: &mut [EndpointState]) {
        let is_unhealthy = |it: &EndpointState| it.health == Health::Unhealthy;
        if !states.iter().any(is_unhealthy) {
            return;
        }
        let Some(cluster) = (self.catalog.proxy.cluster(key)).filter(|it| it.service.is_some())
        else {
            return;
        };
        let by_label: HashMap<_, _> = (cluster.endpoints.iter())
            .map(|it| (it.label(), it))
            .collect();
        for state in states.iter_mut().filter(|it| is_unhealthy(it)) {
            let endpoint = by_label.get(&state.address);
            state.probe_cause = endpoint.and_then(|it| self.of(&cluster, it));
        }
    }
}

impl ReportPart for InstanceCauses {
    fn fill(&self, _: &ReportRequest, report: &mut Report) {
        let down = (report.symptoms.iter_mut()).flat_map(|it| &mut it.down_endpoints);
        for (key, states) in report.endpoints.iter_mut().chain(down) {
            self.explain(key, states);
        }
    }
}
