//! The long-running tasks of a node, and the thread that each runs on.
//!
//! Owns the separation of the planes: the control runtime runs Raft, the store's ports and the tasks
//! that call them. Work that grows with the config or the mesh runs elsewhere and cannot starve Raft.

use std::sync::Arc;

use proxy_server::probe::HealthChecker;

use crate::backup;
use crate::config::reconcile;
use crate::discovery::{dns, health, registrations};
use crate::membership::{bootstrap, known_peers};
use crate::runtime::parts::Parts;
use crate::secrets::data_keys;
use crate::status::{events, load, publish};

/// Starts all tasks that need no open store. Call it on the control runtime.
pub(super) fn start(parts: &Arc<Parts>, prober: HealthChecker) {
    start_store_tasks(parts);
    parts.mesh_executor.enter(|| start_mesh_tasks(parts));
    let health = health::run(Arc::clone(parts), prober);
    let start_health = || parts.tasks.spawn("health", health);
    parts.health_executor.enter(start_health);
}

fn start_store_tasks(parts: &Arc<Parts>) {
    let tasks = &parts.tasks;
    tasks.spawn("reconcile", reconcile::follow(Arc::clone(parts)));
    tasks.spawn("data keys", data_keys::replicate(Arc::clone(parts)));
    tasks.spawn("endpoints", registrations::follow(Arc::clone(parts)));
    tasks.spawn("scheduled snapshots", backup::save(Arc::clone(parts)));
    let forming = Arc::clone(parts);
    tasks.spawn("forming", async move {
        bootstrap::be_member(&forming).await;
        std::future::pending().await
    });
}

fn start_mesh_tasks(parts: &Arc<Parts>) {
    let tasks = &parts.tasks;
    let mesh = Arc::clone(parts);
    tasks.spawn("watch over gossip", async move {
        mesh.tasks.record(mesh.mesh.ended().await);
        std::future::pending().await
    });
    parts.certificates.spawn_reloaders(tasks);
    tasks.spawn("last-known-good", reconcile::save(Arc::clone(parts)));
    tasks.spawn(
        "last-known endpoints",
        registrations::save(Arc::clone(parts)),
    );
    let asking = Arc::clone(parts);
    tasks.spawn("names", async move { asking.names.run().await });
    tasks.spawn("last-known names", dns::save(Arc::clone(parts)));
    tasks.spawn("names that fail", dns::tell(Arc::clone(parts)));
    tasks.spawn("load", load::measure(Arc::clone(parts)));
    tasks.spawn("known peers", known_peers::persist(Arc::clone(parts)));
    tasks.spawn("facts", publish::tell_facts(Arc::clone(parts)));
    tasks.spawn("revisions", publish::note_revisions(Arc::clone(parts)));
    tasks.spawn("peer log", events::log_peers(parts.mesh.peers()));
    let logging = Arc::clone(parts);
    tasks.spawn("election log", async move {
        let statuses = logging.opened().await.status_watch();
        events::log_raft(statuses).await;
    });
}
