//! The leader's task that moves the rotations of the root and of the gossip key to their next stage.
//!
//! Each stage is one conditional write, so a new leader continues where the old one stopped.

use std::time::Duration;

use mesh_identity::{Stage, record_key, unix_now};
use node_base::audit::AuditLog;
use node_base::leader::{Term, while_leader};
use serde_json::json;
use store_mvcc::Image;
use tonic::Status;

use crate::identity::anchor;
use crate::identity::ca_state::{self, Stored};
use crate::records::{self, Change, Records};
use crate::secrets::data_keys::DataKeys;

/// How often the leader looks for a stage that is due.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The number of consecutive failures that is worth a warning. An election causes a few.
const FAILURES_BEFORE_WARNING: u32 = 20;

/// Runs on every server, and acts only on the leader.
pub struct KeyRotation {
    pub records: Records,
    pub keys: DataKeys,
    pub audit: AuditLog,
}

/// The records as of one image. Decoding them at every poll would keep an idle leader busy.
struct Snapshot {
    image: Image,
    ca: Stored<mesh_identity::CaRecord>,
    anchor: Option<Stored<mesh_identity::AnchorRecord>>,
    gossip: Stored<mesh_identity::GossipRecord>,
}

impl Snapshot {
    /// Returns `None` in a mesh that has no CA yet.
    fn refresh(previous: Option<Self>, image: Image) -> Option<Self> {
        match previous {
            Some(previous) if !records::changed(&previous.image, &image, record_key::PREFIX) => {
                Some(Self { image, ..previous })
            }
            _ => Some(Self {
                ca: ca_state::ca(&image).ok()?,
                anchor: anchor::get(&image),
                gossip: ca_state::gossip(&image).ok()?,
                image,
            }),
        }
    }
}

impl KeyRotation {
    pub async fn run(self) {
        while_leader(self.records.store(), |term| self.lead(term)).await;
    }

    async fn lead(&self, term: Term) {
        let (mut snapshot, mut failures) = (None, 0_u32);
        while term.sleep(POLL_INTERVAL).await {
            snapshot = Snapshot::refresh(snapshot, self.records.local_image());
            // During an adoption, members that have not restarted cannot follow new keys.
            let Some(current) = snapshot.as_ref().filter(|it| !it.ca.value.adopting) else {
                continue;
            };
            let anchor = current.anchor.as_ref();
            let anchor = anchor::maintain(&self.records, &self.keys, &current.ca, anchor).await;
            let ca = self.advance_ca(&current.ca).await;
            let gossip = self.advance_gossip(&current.gossip).await;
            let Err(status) = ca.and(gossip).and(anchor) else {
                failures = 0;
                continue;
            };
            failures = failures.saturating_add(1);
            if failures == FAILURES_BEFORE_WARNING {
                tracing::warn!(
                    error = status.message(),
                    "a key rotation is stalled; retrying"
                );
            }
        }
    }

    async fn advance_ca(&self, stored: &Stored<mesh_identity::CaRecord>) -> Result<(), Status> {
        if !stored.value.is_due(unix_now()) {
            return Ok(());
        }
        let mut ca = stored.value.clone();
        let keys = ca.advance(&stored.open(&self.keys)?, self.confirmed_now().await?);
        let keys = keys.map_err(|error| Status::internal(error.to_string()))?;
        let secret = self.records.seal(record_key::CA, &keys.to_secret()).await?;
        let change = Change::new().expect(record_key::CA, stored.record.revision);
        if self
            .records
            .commit(change.put(record_key::CA, &ca, Some(secret)))
            .await?
        {
            let step = match ca.rotation().stage() {
                Stage::Introducing => "trusting a new root",
                Stage::Retiring => "signing with the new root",
                Stage::Stable => "dropped the old root",
            };
            tracing::info!(active_root = %ca.active_root().fingerprint(), "CA rotation: {step}");
            self.audit.record("RotateCa", json!({ "step": step }));
        }
        Ok(())
    }

    async fn advance_gossip(
        &self,
        stored: &Stored<mesh_identity::GossipRecord>,
    ) -> Result<(), Status> {
        if !stored.value.is_due(unix_now()) {
            return Ok(());
        }
        let mut gossip = stored.value.clone();
        let keys = gossip.advance(&stored.open(&self.keys)?, self.confirmed_now().await?);
        let secret = self
            .records
            .seal(record_key::GOSSIP, &keys.to_secret())
            .await?;
        let change = Change::new().expect(record_key::GOSSIP, stored.record.revision);
        if self
            .records
            .commit(change.put(record_key::GOSSIP, &gossip, Some(secret)))
            .await?
        {
            let step = match gossip.rotation().stage() {
                Stage::Introducing => "accepting a new key",
                Stage::Retiring => "encrypting with the new key",
                Stage::Stable => "dropped the old key",
            };
            tracing::info!("gossip key rotation: {step}");
            self.audit
                .record("RotateGossipKey", json!({ "step": step }));
        }
        Ok(())
    }

    /// The time once a quorum has responded. A stage that was dated before a wait for the quorum
    /// would end before the nodes had seen it.
    async fn confirmed_now(&self) -> Result<u64, Status> {
        self.records.image().await?;
        Ok(unix_now())
    }
}
