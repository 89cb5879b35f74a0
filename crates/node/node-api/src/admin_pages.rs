//! The content of the admin port's pages.

use std::sync::Arc;

use admin::{AdminSource, Readiness, ViewFuture};
use control_api::v1;
use dashboard::routes::ViewQuery;
use node_base::audit::AuditLog;
use node_base::state::active_config::{ActiveConfig, ListenerStatus};
use node_base::state::phase::PhaseHandle;
use node_observe::status::handle::StatusHandle;
use node_observe::views::Views;
use parking_lot::{Mutex, MutexGuard};
use prometheus_client::encoding::text::encode;
use serde_json::{Value, json};
use telemetry::Registry;
use tokio::sync::watch;

use crate::readiness;

pub struct AdminPages {
    pub status: StatusHandle,
    pub phase: PhaseHandle,
    pub active: watch::Receiver<Arc<ActiveConfig>>,
    pub views: Views,
    pub audit: AuditLog,
    /// Mutable because the store registers its metrics only once it is open.
    pub registry: Mutex<Registry>,
}

impl AdminPages {
    pub fn registry(&self) -> MutexGuard<'_, Registry> {
        self.registry.lock()
    }
}

impl AdminSource for AdminPages {
    fn metrics(&self) -> String {
        let mut text = String::new();
        match encode(&mut text, &self.registry()) {
            Ok(()) => text,
            Err(error) => format!("# failed to encode the metrics: {error}\n# EOF\n"),
        }
    }

    fn readiness(&self) -> Readiness {
        let active = self.active.borrow().clone();
        readiness::judge(&self.status, &active, self.phase.get())
    }

    fn config_dump(&self) -> Value {
        let active = self.active.borrow().clone();
        let resources: Vec<Value> = (active.compiled.applied().resources())
            .filter_map(|resource| serde_json::from_slice(&resource.canonical_json()).ok())
            .collect();
        let listeners: Vec<Value> = active.listeners.iter().map(listener).collect();
        json!({
            "config_revision": active.revision(),
            "mesh_id": active.mesh_id,
            "resources": resources,
            "refused": active.compiled.rejected,
            "listeners": listeners,
        })
    }

    fn status(&self) -> Value {
        let health = self.status.mesh_health();
        let status = health.status;
        let nodes: Vec<Value> = status.nodes.iter().map(node).collect();
        json!({
            "failure_tolerance": health.failure_tolerance,
            "mesh_id": format!("{:016x}", status.mesh_id),
            "leader": status.leader,
            "has_quorum": status.has_quorum,
            "config_revision": status.config_revision,
            "reported_by": status.answered_by,
            "cluster_version": status.cluster_version,
            "downgrade": status.downgrade,
            "live_bytes": status.live_bytes,
            "history_bytes": status.history_bytes,
            "quota_bytes": status.quota_bytes,
            "nodes": nodes,
        })
    }

    fn denied(&self, denial: admin::Denial<'_>) {
        self.audit.record_denial(&denial);
    }

    fn view(&self, query: ViewQuery) -> ViewFuture<'_> {
        Box::pin(async move { self.views.query(&query.view, query.parameters).await })
    }
}

fn listener(outcome: &ListenerStatus) -> Value {
    let error = outcome.result.as_ref().err().map(ToString::to_string);
    json!({
        "name": outcome.name.to_string(),
        "bind": outcome.bind,
        "error": error,
    })
}

fn node(node: &v1::NodeStatus) -> Value {
    let strip = |text: &str, prefix: &str| text.trim_start_matches(prefix).to_owned();
    json!({
        "name": node.name,
        "id": format!("{:016x}", node.id),
        "role": strip(node.role().as_str_name(), "ROLE_").to_lowercase(),
        "state": strip(node.state().as_str_name(), "CONFIG_STATE_"),
        "config_revision": node.config_revision,
        "version": node.version,
        "voter_error": control_api::voter_problem(node),
        "store_error": node.store_fault,
    })
}
