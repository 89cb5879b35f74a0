//! The health of a Service's instances on all nodes, for the decision to stop one of them.
//!
//! Gossip lacks workers, and instances that have not been healthy since their start, so the nodes
//! are asked.

use std::collections::BTreeSet;

use mesh_report::report::ReportRequest;
use mesh_report::view::InstanceHealth;
use node_mesh::reports::Reporters;
use proxy_config::compiled::ResourceName;
use service_settings::permit::Surveyed;

use crate::catalog::Catalog;

/// With this many healthy instances in gossip, the last one is not at stake.
const PLENTY: usize = 5;

/// Asks the nodes about their instances.
#[derive(Clone)]
pub struct Survey {
    pub catalog: Catalog,
    pub reporters: Reporters,
}

impl Survey {
    /// `asking` is the node that wants to stop an instance.
    pub(super) async fn take(
        &self,
        name: &ResourceName,
        asking: &str,
        includes_workers: bool,
    ) -> Vec<Surveyed> {
        let Some(service) = self
            .catalog
            .config()
            .services
            .get(name)
            .map(|it| self.catalog.describe(it))
        else {
            return Vec::new();
        };
        let mut registered = service.instances;
        // An instance that this server cannot call is no substitute for one that it can.
        let unreachable = registered.iter().filter(|it| it.unreachable);
        let mut unreachable = BTreeSet::from_iter(unreachable.map(|it| it.node.clone()));
        if unreachable.contains(asking) {
            unreachable.clear();
        }
        let healthy = registered
            .iter()
            .filter(|it| it.state == InstanceHealth::Healthy && !unreachable.contains(&it.node));
        if healthy.count() >= PLENTY && !includes_workers {
            return Vec::new();
        }
        let request = ReportRequest {
            settings: true,
            ..ReportRequest::default()
        };
        let fetched = self.reporters.all(&request).await;
        let mut all = Vec::new();
        for (node, report) in &fetched.reports {
            for row in report
                .settings
                .iter()
                .filter(|it| it.service == service.name)
            {
                registered.retain(|it| Some(&it.id) != row.instance.as_ref());
                all.push(Surveyed {
                    node: node.to_string(),
                    id: row.id.clone(),
                    has_port: row.listen.is_some() || row.instance.is_some(),
                    is_healthy: row.is_healthy && !row.is_restarting,
                });
            }
        }
        all.extend(registered.into_iter().map(|it| Surveyed {
            is_healthy: it.state.is_eligible()
                && fetched.reports.keys().any(|node| node.as_str() == it.node),
            node: it.node,
            id: it.address,
            has_port: true,
        }));
        for instance in all.iter_mut().filter(|it| it.has_port) {
            instance.is_healthy &= !unreachable.contains(&instance.node);
        }
        all
    }
}
