//! What a node tells of itself to the others, and notes of them, kept up to date.
//!
//! Owns the pace. What there is to tell is `parts`'.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use store_raft::Store;
use tokio::sync::watch;
use tokio::sync::watch::error::RecvError;

use crate::runtime::parts::Parts;

/// The least time between two tellings of this node's state.
const TELL_EVERY: Duration = Duration::from_millis(50);

/// Keeps what the others know of this node up to date.
pub(crate) async fn tell_facts(parts: Arc<Parts>) {
    let mut store = parts.store.subscribe();
    let (mut status, mut soundness) = (None, None);
    let mut peers = parts.mesh.peers();
    let mut errors = parts.tasks.watch_failures();
    let mut cluster_errors = parts.proxy.cluster_errors();
    let mut protocol_mismatches = BTreeSet::new();
    loop {
        if status.is_none() {
            let open = store.borrow_and_update().store();
            soundness = open.as_ref().map(Store::integrity);
            status = open.map(|store| store.status_watch());
        }
        parts.publish();
        for peer in peers.borrow_and_update().iter().filter(|peer| peer.foreign) {
            let identity = &peer.metadata.identity;
            if protocol_mismatches.insert(identity.node_id) {
                tracing::warn!(
                    name = %identity.name,
                    mesh = ?identity.mesh_id,
                    "a node of another mesh gossips here; the meshes do not merge"
                );
            }
        }
        tokio::select! {
            // A part that ended closes its channel; what the others tell goes on.
            Ok(()) = changed(&mut status) => {}
            Ok(()) = changed(&mut soundness) => {}
            Ok(()) = store.changed(), if status.is_none() => {}
            Ok(()) = peers.changed() => {}
            Ok(()) = errors.changed() => {}
            Ok(()) = cluster_errors.changed() => {}
            else => return std::future::pending().await,
        }
        // The store's state changes with every write; the others need it a few times a second.
        tokio::time::sleep(TELL_EVERY).await;
    }
}

/// Takes note of when each config revision is first heard of, asked or not.
pub(crate) async fn note_revisions(parts: Arc<Parts>) {
    let mut peers = parts.mesh.peers();
    let mut store = parts.store.subscribe();
    let mut images = None;
    let mut noted = None;
    loop {
        if images.is_none() {
            let open = store.borrow_and_update().store();
            images = open.map(|store| store.images());
        }
        if let Some(images) = &mut images {
            images.borrow_and_update();
        }
        let image = parts.committed();
        let known = peers.borrow_and_update().clone();
        if noted
            .as_ref()
            .is_none_or(|(i, p)| *i != image || !Arc::ptr_eq(p, &known))
        {
            parts.board.record_revisions(image, &known, Instant::now());
            noted = Some((image, known));
        }
        tokio::select! {
            Ok(()) = changed(&mut images) => {}
            Ok(()) = store.changed(), if images.is_none() => {}
            Ok(()) = peers.changed() => {}
            else => return std::future::pending().await,
        }
    }
}

/// Waits for news of the store; for ever while it is not open.
async fn changed<T>(news: &mut Option<watch::Receiver<T>>) -> Result<(), RecvError> {
    match news {
        Some(news) => news.changed().await,
        None => std::future::pending().await,
    }
}
