//! What the admin address answers, from this node's parts.
//!
//! Owns the JSON of the config dump and of the status. Never changes anything.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};

use admin::{AdminSource, Readiness};
use control_api::v1;
use prometheus_client::encoding::text::encode;
use serde_json::{Value, json};
use store_raft::Store;
use telemetry::Registry;

use crate::api::readiness::Conditions;
use crate::runtime::parts::Parts;
use crate::status::board::failure_tolerance;
use crate::status::metrics;

/// Answers for one node.
pub(crate) struct AdminPages {
    parts: Arc<Parts>,
    /// Collectors may keep state between scrapes.
    registry: Mutex<Registry>,
}

impl AdminPages {
    /// Answers from `parts`, with the metrics of `registry` and the node's own.
    pub(crate) fn new(parts: &Arc<Parts>, mut registry: Registry) -> Self {
        metrics::register(parts, &mut registry);
        Self {
            parts: Arc::clone(parts),
            registry: Mutex::new(registry),
        }
    }

    /// Adds the metrics of a part that came later.
    pub(crate) fn add_metrics(&self, register: impl FnOnce(&mut Registry)) {
        register(&mut self.registry.lock().unwrap_or_else(PoisonError::into_inner));
    }
}

impl AdminSource for AdminPages {
    fn metrics(&self) -> String {
        let registry = self.registry.lock().unwrap_or_else(PoisonError::into_inner);
        let mut text = String::new();
        match encode(&mut text, &registry) {
            Ok(()) => text,
            Err(error) => format!("# the metrics cannot be written: {error}\n# EOF\n"),
        }
    }

    fn readiness(&self) -> Readiness {
        let parts = &self.parts;
        let active = parts.active.borrow().clone();
        let member = |store: Store| store.status().is_member();
        let conditions = Conditions {
            is_stopping: parts.leaving.load(Ordering::Relaxed)
                || parts.stopping.load(Ordering::Relaxed),
            is_member: parts.store().is_some_and(member),
            has_config: active.compiled.config.config_revision.0 > 0,
            mesh_has_config: parts.committed().max(parts.board.newest()).0 > 0,
            never_opened: &active.never_opened.0,
        };
        match conditions.unready_reason() {
            Some(reason) => Readiness::NotReady(reason),
            // Traffic needs no store, so its fault is told and turns nobody away.
            None => Readiness::Ready {
                warning: parts.store_fault(),
            },
        }
    }

    fn config_dump(&self) -> Value {
        let active = self.parts.active.borrow().clone();
        let resources: Vec<Value> = (active.compiled.applied().resources())
            .filter_map(|resource| serde_json::from_slice(&resource.canonical_json()).ok())
            .collect();
        let listeners: Vec<Value> = (active.listeners.iter())
            .map(|item| {
                let error = item.result.as_ref().err().map(ToString::to_string);
                json!({ "name": item.name.to_string(), "bind": item.bind, "fault": error })
            })
            .collect();
        json!({
            "config_revision": active.compiled.config.config_revision,
            "mesh_id": active.mesh_id,
            "resources": resources,
            "refused": active.compiled.rejected,
            "listeners": listeners,
        })
    }

    fn status(&self) -> Value {
        let status = self.parts.status();
        let nodes: Vec<Value> = status.nodes.iter().map(node).collect();
        let raft = self.parts.store().map(|store| store.status());
        json!({
            "failure_tolerance": raft.and_then(|raft| failure_tolerance(&raft, &status)),
            "mesh_id": format!("{:016x}", status.mesh_id),
            "leader": status.leader,
            "has_quorum": status.has_quorum,
            "config_revision": status.config_revision,
            "answered_by": status.answered_by,
            "cluster_version": status.cluster_version,
            "downgrade": status.downgrade,
            "live_bytes": status.live_bytes,
            "history_bytes": status.history_bytes,
            "quota_bytes": status.quota_bytes,
            "nodes": nodes,
        })
    }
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
        "store_fault": node.store_fault,
    })
}
