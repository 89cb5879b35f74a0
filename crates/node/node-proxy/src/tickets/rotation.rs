//! The leader's task that creates, rotates and withdraws the ticket keys.
//!
//! Each step is one conditional write, so a new leader continues where the old one stopped.

use std::time::Duration;

use mesh_identity::{Removals, Role, record_key, unix_now};
use node_base::blocking;
use node_base::leader::{Term, while_leader};
use node_config::cache::ConfigCache;
use node_trust::identity::stored::{self, Versioned};
use node_trust::records::{self, Change, Records};
use node_trust::secrets::data_keys::DataKeys;
use store_mvcc::Image;
use store_raft::Store;
use tonic::Status;

use crate::tickets::record::{Holders, KEY, Ring, is_needed_by};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The number of consecutive failures that is worth a warning. An election causes a few.
const FAILURES_BEFORE_WARNING: u32 = 5;

/// Runs on every server, and acts only on the leader.
pub struct TicketRotation {
    pub store: Store,
    pub records: Records,
    pub keys: DataKeys,
    pub config: ConfigCache,
}

impl TicketRotation {
    /// Never returns.
    pub async fn run(self) {
        while_leader(self.records.store(), |term| self.lead(term)).await;
    }

    async fn lead(&self, term: Term) {
        let (mut revision, mut has_tls, mut failures) = (None, false, 0_u32);
        while term.sleep(POLL_INTERVAL).await {
            let image = self.records.local_image();
            if revision != Some(image.config_revision()) {
                revision = Some(image.config_revision());
                has_tls = self.has_tls(image.clone()).await;
            }
            let Err(status) = self.step(&image, has_tls).await else {
                failures = 0;
                continue;
            };
            failures = failures.saturating_add(1);
            if failures == FAILURES_BEFORE_WARNING {
                let error = status.message();
                tracing::warn!(error, "failed to rotate the TLS ticket keys; retrying");
            }
        }
    }

    async fn has_tls(&self, image: Image) -> bool {
        let cache = self.config.clone();
        blocking::run(move || {
            cache
                .at_least(&image)
                .served()
                .any(|it| is_needed_by(&it.set))
        })
        .await
    }

    async fn step(&self, image: &Image, is_wanted: bool) -> Result<(), Status> {
        let record = records::get(image, KEY);
        // A server's departure ends with a new data key, under which the new keys are sealed.
        if record.is_none() && (!is_wanted || stored::departures(image).next().is_some()) {
            return Ok(());
        }
        let change = Change::new().expect(KEY, record.as_ref().map_or(0, |it| it.revision));
        let holders = self.holders(image);
        let before = record.as_ref().and_then(|it| it.decode::<Holders>());
        if !is_wanted
            || before
                .as_ref()
                .is_some_and(|it| !it.all_remain_in(&holders))
        {
            // A removed node could decrypt the TLS 1.2 sessions that old tickets resume, so no key stays.
            if self.records.commit(change.delete(KEY)).await? {
                tracing::info!("withdrew the TLS ticket keys");
            }
            return Ok(());
        }
        let mut ring = Ring::open(record.as_ref(), &self.keys);
        if ring.advance(unix_now()) || before.as_ref() != Some(&holders) {
            let json = serde_json::to_string(&ring).expect("keys are plain data");
            let secret = self.records.seal(KEY, &json).await?;
            if self
                .records
                .commit(change.put(KEY, &holders, Some(secret)))
                .await?
            {
                tracing::info!("updated the TLS ticket keys");
            }
        }
        Ok(())
    }

    fn holders(&self, image: &Image) -> Holders {
        let removals = Versioned::<Removals>::get(image, record_key::REMOVALS).unwrap_or_default();
        let nodes = removals
            .value
            .iter()
            .filter(|it| matches!(it.role, Role::Server | Role::Agent));
        Holders {
            members: self.store.status().members().map(|it| it.id.0).collect(),
            last_removed: nodes.last().map(|it| it.id),
        }
    }
}
