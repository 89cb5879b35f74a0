//! Deregisters the instances of nodes that were removed, or replaced by a restore.
//!
//! Gossip no longer reports such a node as down, so its instances would get calls until their lease
//! expires.

use std::collections::BTreeSet;
use std::time::Duration;

use model::ENDPOINT_PREFIX;
use node_base::blocking;
use node_base::leader::{Term, while_leader};
use node_trust::identity::authority::Authority;
use node_trust::identity::stored;
use proxy_config::{Registration, parse_registration_key};
use store_mvcc::{Caller, Command, Image, KeyRange, SharedKeyValue};
use store_server::LeaderDeadline;
use tonic::Status;

use crate::ids::lease_id;

/// How often the leader checks for a sweep that is still due.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Sweeps after each removal while this server leads. Never returns.
pub async fn run(authority: Authority) {
    while_leader(authority.server.store(), |term| lead(term, &authority)).await;
}

async fn lead(term: Term, authority: &Authority) {
    let (mut registry, mut swept) = (authority.registry.clone(), None);
    while term.is_current() {
        let current = registry.borrow_and_update().clone();
        let last_removal = current.and_then(|it| Some(it.trust.removals.iter().last()?.id));
        if last_removal != swept && sweep(authority).await.is_ok() {
            swept = last_removal;
        }
        tokio::select! {
            Ok(()) = registry.changed() => {}
            _ = term.sleep(RETRY_INTERVAL) => {}
        }
    }
}

async fn sweep(authority: &Authority) -> Result<(), Status> {
    let image = authority.records.image().await?;
    for lease in blocking::run(move || orphaned_leases(&image)).await {
        let (writer, deadline) = (
            authority.server.writer(),
            LeaderDeadline::internal(&authority.limits),
        );
        writer
            .submit(&Caller::Internal, Command::Revoke { lease }, deadline)
            .await?;
    }
    Ok(())
}

fn orphaned_leases(image: &Image) -> BTreeSet<i64> {
    let nodes = stored::identities(image)
        .into_iter()
        .filter(|it| it.role.is_node());
    let current: BTreeSet<_> = nodes.map(|node| lease_id(&node.name)).collect();
    let range = KeyRange::prefix(ENDPOINT_PREFIX);
    let others = image.live(&range).filter(|kv| !current.contains(&kv.lease));
    others.filter_map(lease_of_node).collect()
}

/// The lease of `kv`, if a node has registered it as an instance.
fn lease_of_node(kv: &SharedKeyValue) -> Option<i64> {
    let (_, id) = parse_registration_key(str::from_utf8(kv.key()).ok()?).ok()?;
    let instance = Registration::parse(&id, kv.value())
        .ok()?
        .endpoint
        .instance?;
    Some(lease_id(&instance.node)).filter(|lease| *lease == kv.lease)
}
