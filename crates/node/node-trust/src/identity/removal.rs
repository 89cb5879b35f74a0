//! Removing identities, and rotating the keys that they held.
//!
//! A server leaves in four steps: its departure is recorded, it leaves the store cluster, the
//! leader revokes it, and the leader rotates the keys. `docs/internals/decisions/0009-identity.md` explains
//! the order. A node becomes unready just before it is revoked, if it responds.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::BoxFuture;
use mesh_identity::{
    IdentityId, IdentityRecord, Pace, REMOVAL_DELAY_MAX, Removals, Role, record_key, unix_now,
};
use model::{NodeId, NodeName};
use node_base::blocking;
use node_base::leader::{Term, while_leader};
use store_api::verdict::Proposed;
use store_mvcc::Image;
use store_server::MemberRemoval;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use crate::identity::authority::Authority;
use crate::identity::ca_state;
use crate::identity::stored::{self, Versioned};
use crate::records::Change;

/// How often the leader checks on a departure.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// After this long, a server that is still a member stays one: its removal has failed.
const DEPARTURE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a request waits for the leader's revocation, which happens in any case.
const REVOCATION_WAIT: Duration = Duration::from_secs(3);
/// How long a node may take to become unready. After that, it is revoked all the same.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(1);
/// It then keeps its access for its drain delay, and at least this long.
const REMOVAL_DELAY_MIN: Duration = Duration::from_secs(1);

/// Removes `identity`. A server also leaves the store cluster, unless that would lose the quorum.
///
/// It finishes even if its caller disconnects, because the node may have become unready already.
pub(crate) async fn remove(authority: &Authority, identity: &IdentityRecord) -> Result<(), Status> {
    let (authority, identity) = (authority.clone(), identity.clone());
    let removal = tokio::spawn(async move { run_removal(&authority, &identity).await });
    let interrupted = |_| Status::unavailable("skein: the removal was interrupted; try again");
    removal.await.map_err(interrupted)?
}

async fn run_removal(authority: &Authority, identity: &IdentityRecord) -> Result<(), Status> {
    if identity.role != Role::Server {
        return revoke(authority, identity.id).await;
    }
    let departure = stored::departure_key(identity.id);
    // Read while the identity exists, so that they cannot include a successor with its name.
    let mut members = Vec::new();
    let prepare = |image: &Image| {
        members.clear();
        let Some(current) = stored::identity(image, identity.id) else {
            return Ok((Change::new(), ()));
        };
        members = members_named(authority, &identity.name);
        let change = Change::new().expect(&record_key::identity(identity.id), current.revision);
        Ok((change.put(&departure, &unix_now(), None), ()))
    };
    authority.transact(prepare).await?;
    for &member in &members {
        let Err(status) = authority.server.remove_member(member).await else {
            continue;
        };
        if status.message() == store_api::errors::member_not_found().message() {
            continue;
        }
        if Proposed::of(&status) == Some(Proposed::No) {
            // If this fails too, the departure times out.
            let _ = (authority.records.commit(Change::new().delete(&departure))).await;
        }
        return Err(status);
    }
    // A server that has removed itself receives no more entries.
    if !members.contains(&authority.server.store().id()) {
        let mut registry = authority.registry.clone();
        let revoked = registry.wait_for(|registry| {
            registry.iter().all(|registry| {
                registry.trust.server(identity.id).is_none()
                    && !registry.departures.contains(&identity.id)
            })
        });
        let _ = timeout(REVOCATION_WAIT, revoked).await;
    }
    Ok(())
}

impl MemberRemoval for Authority {
    fn remove(&self, id: NodeId) -> BoxFuture<'_, Result<(), Status>> {
        Box::pin(async move {
            let identities = stored::identities(&self.records.image().await?);
            let status = self.server.store().status();
            let identity = identities.iter().find(|identity| match status.member(id) {
                // Of two members with one name, one is a predecessor that lost its log. The server
                // lives on as the other.
                Some(member) => {
                    identity.role == Role::Server
                        && identity.name.as_str() == member.name
                        && members_named(self, &identity.name) == [id]
                }
                None => identity.node_id == Some(id),
            });
            match identity {
                Some(identity) => remove(self, identity).await,
                None => self.server.remove_member(id).await,
            }
        })
    }
}

/// Revokes the servers that have left the store cluster, while this server leads. Never returns.
pub async fn finish_departures(authority: Authority) {
    let task = |term| advance_departures(term, &authority);
    while_leader(authority.server.store(), task).await;
}

async fn advance_departures(term: Term, authority: &Authority) {
    let mut registry = authority.registry.clone();
    let mut progress: BTreeMap<IdentityId, Departure> = BTreeMap::new();
    while term.is_current() {
        let current = registry.borrow_and_update().clone();
        let pending = current.map(|it| it.departures.clone()).unwrap_or_default();
        progress.retain(|id, _| pending.contains(id));
        for &id in &pending {
            let departure = progress.entry(id).or_insert_with(Departure::new);
            if let Err(status) = departure.advance(authority, id).await
                && term.is_current()
            {
                tracing::warn!(
                    error = status.message(),
                    "failed to revoke a server; retrying"
                );
            }
        }
        if !pending.is_empty() {
            term.sleep(POLL_INTERVAL).await;
            continue;
        }
        tokio::select! {
            Ok(()) = registry.changed() => {}
            () = term.ended() => {}
        }
    }
}

/// What this leader has seen of one departure.
struct Departure {
    first_seen: Instant,
    is_data_key_rotated: bool,
}

impl Departure {
    fn new() -> Self {
        Self {
            first_seen: Instant::now(),
            is_data_key_rotated: false,
        }
    }

    async fn advance(&mut self, authority: &Authority, id: IdentityId) -> Result<(), Status> {
        let image = authority.records.image().await?;
        // The registry may still list a departure that has just ended.
        if !stored::departures(&image).any(|departing| departing == id) {
            return Ok(());
        }
        let identity = stored::identity(&image, id);
        let is_member =
            |it: &Versioned<IdentityRecord>| !members_named(authority, &it.value.name).is_empty();
        match identity.as_ref().map(is_member) {
            Some(true) if self.first_seen.elapsed() < DEPARTURE_TIMEOUT => Ok(()),
            Some(true) => {
                let change = Change::new().delete(&stored::departure_key(id));
                authority.records.commit(change).await.map(drop)
            }
            Some(false) => revoke(authority, id).await,
            // Until the guards know of the revocation, the server could fetch the new data key.
            None if authority.registry()?.trust.server(id).is_some() => Ok(()),
            None => self.rotate_keys(authority, id).await,
        }
    }

    /// Replaces the keys that the revoked server held, which ends its departure.
    async fn rotate_keys(&mut self, authority: &Authority, id: IdentityId) -> Result<(), Status> {
        // First, so that the new CA and gossip keys are never sealed under the old data key.
        if !std::mem::replace(&mut self.is_data_key_rotated, true) {
            rotate_data_key(authority).await;
        }
        let prepare = |image: &Image| {
            let change = Change::new().delete(&stored::departure_key(id));
            let change = ca_state::request_gossip_rotation(image, change)?.change;
            let change = ca_state::request_ca_rotation(image, change, Pace::Immediate)?.change;
            Ok((change, ()))
        };
        authority.transact(prepare).await
    }
}

/// A failure is only logged, because it must not keep a server from being locked out.
async fn rotate_data_key(authority: &Authority) {
    let keys = authority.keys.clone();
    if let Err(error) = blocking::run(move || keys.rotate()).await {
        tracing::error!(
            %error,
            "failed to rotate the data key after removing a server; run `skein secret rotate-key`"
        );
    }
}

async fn revoke(authority: &Authority, id: IdentityId) -> Result<(), Status> {
    // With a quorum, and after a server has left the store cluster, the removal is not refused.
    let identity = stored::identity(&authority.records.image().await?, id);
    if let Some(node) = identity.filter(|it| it.value.role.is_node())
        && let Ok(Some(delay)) = timeout(NOTICE_TIMEOUT, authority.notices.send(&node.value)).await
    {
        sleep(delay.clamp(REMOVAL_DELAY_MIN, REMOVAL_DELAY_MAX)).await;
    }
    let prepare = |image: &Image| match stored::identity(image, id) {
        Some(identity) => Ok((revocation(image, &identity)?, Some(identity.value))),
        None => Ok((Change::new(), None)),
    };
    if let Some(IdentityRecord { name, role, .. }) = authority.transact(prepare).await? {
        tracing::info!(%name, %role, "removed an identity from the mesh");
    }
    Ok(())
}

/// The change that deletes an identity, and for an agent requests a new gossip key.
fn revocation(image: &Image, identity: &Versioned<IdentityRecord>) -> Result<Change, Status> {
    let Versioned { revision, value } = identity;
    let mut removals = Versioned::<Removals>::get(image, record_key::REMOVALS).unwrap_or_default();
    removals.value.add(value, unix_now());
    let ca = ca_state::ca(image)?.value;
    removals.value.prune(&ca, unix_now());
    let key = record_key::identity(value.id);
    let mut change = Change::new()
        .expect(&key, *revision)
        .expect(record_key::REMOVALS, removals.revision)
        .delete(&key)
        .put(record_key::REMOVALS, &removals.value, None);
    if removals.value.needs_new_root(&ca) {
        change = ca_state::request_ca_rotation(image, change, Pace::Immediate)?.change;
    }
    match value.role {
        Role::Agent => Ok(ca_state::request_gossip_rotation(image, change)?.change),
        Role::Server | Role::Admin | Role::Viewer | Role::Monitor | Role::Xds => Ok(change),
    }
}

fn members_named(authority: &Authority, name: &NodeName) -> Vec<NodeId> {
    let status = authority.server.store().status();
    let named = status.members().filter(|it| it.name == name.as_str());
    named.map(|member| member.id).collect()
}
