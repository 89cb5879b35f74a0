//! The records of an adoption in progress, and the handles that its service and task share.

use std::sync::Arc;

use mesh_gossip::KeyRing;
use mesh_identity::{IdentityRecord, Removals, record_key, unix_now};
use model::NodeId;
use node_base::state::info::NodeInfo;
use serde::{Deserialize, Serialize};
use store_mvcc::Image;
use store_server::StoreServer;

use crate::identity::stored::Versioned;
use crate::records::{self, Change, Records};
use crate::secrets::data_keys::DataKeys;

/// The [`Phase`]. It is absent before and after an adoption.
pub(super) const PHASE: &str = "identity/adoption/phase";
/// The prefix of each member's [`Progress`].
pub(super) const MEMBERS: &str = "identity/adoption/members/";

/// One server's part in an adoption. Cheap to clone.
#[derive(Clone)]
pub struct Adoption {
    pub info: Arc<NodeInfo>,
    pub server: StoreServer,
    pub records: Records,
    pub keys: DataKeys,
    /// The gossip keys that this node started with.
    pub gossip_keys: KeyRing,
    /// Whether this node started with credentials.
    pub has_identity: bool,
}

/// How far the mesh is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Phase {
    /// The old credentials still count.
    Enrolling,
    /// They no longer do, and the keys have yet to be replaced.
    ReplacingKeys,
}

/// How far a member is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Progress {
    /// Its credentials are on its disk.
    Enrolled,
    /// It runs with them.
    Restarted,
}

pub(super) fn phase(image: &Image) -> Option<Versioned<Phase>> {
    Versioned::get(image, PHASE)
}

pub(super) fn progress(image: &Image, member: NodeId) -> Option<Progress> {
    records::get(image, &progress_key(member))?.decode()
}

pub(super) fn progress_key(member: NodeId) -> String {
    format!("{MEMBERS}{member}")
}

/// Adds the removal of `servers` to `change`. A member that leaves through a node that has not
/// restarted yet leaves its identity behind.
pub(super) fn revoke(mut change: Change, image: &Image, servers: &[IdentityRecord]) -> Change {
    if servers.is_empty() {
        return change;
    }
    let mut removals = Versioned::<Removals>::get(image, record_key::REMOVALS).unwrap_or_default();
    for server in servers {
        removals.value.add(server, unix_now());
        change = change.delete(&record_key::identity(server.id));
    }
    change.expect(record_key::REMOVALS, removals.revision).put(
        record_key::REMOVALS,
        &removals.value,
        None,
    )
}
