//! The handles that a server's identity services and tasks share.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use mesh_identity::{IdentityRecord, Trust, record_key};
use model::NodeId;
use node_base::audit::AuditLog;
use node_base::state::record_cache::RecordCache;
use store_mvcc::Image;
use store_server::{Limits, StoreServer};
use tonic::{Code, Status};

use crate::identity::presence::Presence;
use crate::identity::registry::{Registry, RegistryWatch};
use crate::identity::{ca_state, errors};
use crate::records::{Change, Records};
use crate::secrets::data_keys::DataKeys;

/// How often a change is prepared again because another one committed first.
const ATTEMPTS_MAX: u32 = 32;
/// The longest pause before that. It is random, so that two servers do not keep colliding.
const CONFLICT_PAUSE_MAX: Duration = Duration::from_millis(50);

/// A server's part in running the CA. Every server has one, and none is special. Cheap to clone.
#[derive(Clone)]
pub struct Authority {
    pub server: StoreServer,
    pub records: Records,
    pub keys: DataKeys,
    pub limits: Limits,
    pub registry: RegistryWatch,
    pub identities: RecordCache<IdentityRecord>,
    pub presence: Presence,
    pub audit: AuditLog,
    pub notices: Arc<dyn RemovalNotices>,
}

/// Reaches a node before it is locked out.
pub trait RemovalNotices: Send + Sync {
    /// If the node has become unready, returns the time that its load balancer needs to notice.
    fn send<'a>(&'a self, node: &'a IdentityRecord) -> BoxFuture<'a, Option<Duration>>;
}

impl Authority {
    /// The newest local registry, which may be stale.
    pub fn registry(&self) -> Result<Arc<Registry>, Status> {
        self.registry.borrow().clone().ok_or_else(errors::not_ready)
    }

    /// A linearizable image while there is a quorum, and otherwise the local one. For status
    /// reports, which are needed most during an outage.
    pub(crate) async fn best_image(&self) -> Image {
        if self.server.store().status().quorum
            && let Ok(image) = self.records.image().await
        {
            return image;
        }
        self.records.local_image()
    }

    /// Adds a removal that no client has requested to the audit log.
    pub(crate) fn record_removal(&self, action: &str, identity: &IdentityRecord) {
        let IdentityRecord { name, role, id, .. } = identity;
        let target = serde_json::json!({ "name": name, "role": role, "id": id });
        self.audit.record(action, target);
    }

    /// The trust document of `image`.
    pub fn trust(&self, image: &Image) -> Result<Trust, Status> {
        let mesh = self.server.store().mesh_id();
        let identities = self.identities.list(image, record_key::IDENTITIES);
        ca_state::trust_among(image, mesh.ok_or_else(errors::not_ready)?, &identities)
    }

    /// The identities of `image`.
    pub fn identities(&self, image: &Image) -> Vec<Arc<IdentityRecord>> {
        let identities = self.identities.list(image, record_key::IDENTITIES);
        identities.into_iter().map(|it| it.value).collect()
    }

    /// Commits the change that `prepare` makes from a linearizable image, and returns its other
    /// result. Starts again if an expectation of the change fails.
    pub async fn transact<T>(
        &self,
        mut prepare: impl FnMut(&Image) -> Result<(Change, T), Status>,
    ) -> Result<T, Status> {
        for _ in 0..ATTEMPTS_MAX {
            let (change, result) = prepare(&self.records.image().await?)?;
            if change.is_empty() || self.records.commit(change).await? {
                return Ok(result);
            }
            tokio::time::sleep(CONFLICT_PAUSE_MAX.mul_f32(rand::random())).await;
        }
        let message = "too many identities or tokens are changing at once; try again";
        Err(errors::error(Code::Unavailable, message))
    }

    /// Returns `id` unless another node has it. Gossip ignores the node id of a removed identity,
    /// so an agent must not claim another's.
    pub(crate) fn unclaimed_node_id(&self, image: &Image, id: NodeId) -> Option<NodeId> {
        let has_it = |identity: &Arc<IdentityRecord>| identity.node_id == Some(id);
        let is_free = id != NodeId::default()
            && self.server.store().status().member(id).is_none()
            && !self.identities(image).iter().any(has_it);
        is_free.then_some(id)
    }
}
