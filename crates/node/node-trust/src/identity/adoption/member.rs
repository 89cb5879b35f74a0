//! Each server's task in an adoption: it enrolls the server and reports its progress. On the leader
//! it also replaces the keys at the end.

use std::time::Duration;

use mesh_identity::{
    Credentials, CredentialsDir, DirectoryError, IdentityRecord, KeyPair, Pace, Profile, Role,
    unix_now,
};
use node_base::blocking;
use store_mvcc::Image;
use tonic::Status;

use super::state::{self, Adoption, PHASE, Phase, Progress};
use crate::identity::{ca_state, errors, founding, stored};
use crate::records::Change;

/// The shortest time between two looks at the store.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The number of consecutive failures that is worth a warning. An election causes a few.
const FAILURES_BEFORE_WARNING: u32 = 12;
/// How long the members get to stop serving the old credentials before there are new keys.
const REPLACEMENT_DELAY: Duration = Duration::from_secs(3);

impl Adoption {
    /// Never returns. Outside an adoption it only looks up one key after writes.
    pub async fn run(self) {
        let mut images = self.server.store().images();
        let mut failures = 0_u32;
        loop {
            images.mark_unchanged();
            let phase = state::phase(&self.records.local_image());
            let result = match phase.map(|phase| (phase.value, phase.revision)) {
                Some((Phase::Enrolling, revision)) => self.advance(revision).await,
                Some((Phase::ReplacingKeys, revision)) => self.replace_keys(revision).await,
                None if images.changed().await.is_ok() => Ok(()),
                None => return std::future::pending().await,
            };
            failures = if result.is_ok() {
                0
            } else {
                failures.saturating_add(1)
            };
            if let (Err(status), FAILURES_BEFORE_WARNING) = (result, failures) {
                let error = status.message();
                tracing::warn!(
                    error,
                    "the adoption of the built-in CA is stalled; retrying"
                );
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn advance(&self, phase_revision: i64) -> Result<(), Status> {
        let progress = if self.has_identity {
            Progress::Restarted
        } else {
            Progress::Enrolled
        };
        if state::progress(&self.records.local_image(), self.info.id) == Some(progress) {
            return Ok(());
        }
        // A member that replays its log must not act on an adoption that has ended.
        let image = self.records.image().await?;
        if state::phase(&image).is_none_or(|phase| phase.revision != phase_revision) {
            return Ok(());
        }
        let change = Change::new().expect(PHASE, phase_revision);
        if !self.has_identity && !self.enroll(&image, change.clone()).await? {
            return Ok(());
        }
        let change = change.put(&state::progress_key(self.info.id), &progress, None);
        if self.records.commit(change).await? && !self.has_identity {
            tracing::info!("this node has a certificate of the built-in CA; restart it to use it");
        }
        Ok(())
    }

    /// Saves the credentials and returns `true` if the server's identity exists, and otherwise
    /// tries to create it. The key is saved first, so an interrupted attempt finds its identity.
    async fn enroll(&self, image: &Image, change: Change) -> Result<bool, Status> {
        let key = self
            .with_directory(CredentialsDir::load_or_create_key)
            .await?;
        let mut identities = stored::identities(image);
        if let Some(own) = identities
            .iter()
            .find(|it| it.public_key == key.public_key())
        {
            let credentials = self.credentials(image, own, key)?;
            self.with_directory(move |it| it.save(&credentials)).await?;
            return Ok(true);
        }
        let own = founding::server_record(&self.info.options, self.info.id, &key, unix_now());
        // A predecessor that lost its disk.
        identities.retain(|it| it.role == Role::Server && it.name == own.name);
        let change = state::revoke(change, image, &identities);
        self.records
            .commit(stored::add_identity(change, image, &own))
            .await?;
        Ok(false)
    }

    fn credentials(
        &self,
        image: &Image,
        own: &IdentityRecord,
        key: KeyPair,
    ) -> Result<Credentials, Status> {
        let mesh_id = self.info.mesh_id().ok_or_else(errors::not_ready)?;
        Ok(Credentials {
            // No remembered host, so that the flags alone keep deciding the addresses.
            profile: Profile::of(own, None),
            key,
            certificate: ca_state::issue(image, &self.keys, own.subject(), unix_now())?,
            trust: ca_state::trust(image, mesh_id)?,
            gossip_keys: Some(ca_state::gossip_keys(image, &self.keys)?),
        })
    }

    async fn with_directory<T: Send + 'static>(
        &self,
        work: impl FnOnce(&CredentialsDir) -> Result<T, DirectoryError> + Send + 'static,
    ) -> Result<T, Status> {
        let done = self
            .info
            .with_data_dir(|path| work(&CredentialsDir::of_node(path)));
        done.await
            .map_err(|error| Status::internal(error.to_string()))
    }

    /// The holders of the old credentials could read the data key, and with it the root's.
    async fn replace_keys(&self, phase_revision: i64) -> Result<(), Status> {
        if !self.records.is_leader() {
            return Ok(());
        }
        tokio::time::sleep(REPLACEMENT_DELAY).await;
        let image = self.records.image().await?;
        if state::phase(&image).is_none() {
            return Ok(());
        }
        // First, so that the new CA and gossip keys are never sealed under the old data key.
        let keys = self.keys.clone();
        let rotated = blocking::run(move || keys.rotate()).await;
        rotated.map_err(|error| Status::internal(error.to_string()))?;
        let change = Change::new().expect(PHASE, phase_revision).delete(PHASE);
        let change = ca_state::request_gossip_rotation(&image, change)?.change;
        let change = ca_state::request_ca_rotation(&image, change, Pace::Immediate)?.change;
        self.records.commit(change).await.map(drop)
    }
}
