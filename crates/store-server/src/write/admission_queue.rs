//! The one lane for changes below `/skein/`, on the leader.
//!
//! Owns their order: admit on the newest image, propose under that image's config revision, and
//! admit anew if the config moved meanwhile. Never judges by itself.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use store_api::errors;
use store_api::verdict::Proposed;
use store_mvcc::{Caller, Command, CommandError, Outcome, Proposal, touches_config};
use store_raft::Store;
use tokio::sync::{Mutex, Semaphore};
use tonic::Status;

use crate::limits::{ADMISSION_ATTEMPTS_MAX, ADMISSION_QUEUE_MAX};
use crate::write::WriteError;
use crate::write::admission::Admission;
use crate::write::quota::Quota;

/// How long a refused change waits for a new mesh to agree on its version.
const FIRST_VERSION_WAIT: Duration = Duration::from_secs(2);

pub(crate) struct AdmissionQueue {
    admission: Arc<dyn Admission>,
    slots: Semaphore,
    serial: Arc<Mutex<()>>,
}

impl AdmissionQueue {
    pub(crate) fn new(admission: Arc<dyn Admission>) -> Self {
        Self {
            admission,
            slots: Semaphore::new(ADMISSION_QUEUE_MAX),
            serial: Arc::default(),
        }
    }

    /// A proposal as it travels to the lane of another node.
    pub(crate) fn seal_for_forwarding<'a>(&self, proposal: &'a Proposal) -> Cow<'a, Proposal> {
        if !touches_config(&proposal.command) {
            return Cow::Borrowed(proposal);
        }
        let command = self.admission.seal_for_forwarding(proposal.command.clone());
        Cow::Owned(Proposal {
            command,
            ..proposal.clone()
        })
    }

    /// Waits for its turn, then admits and proposes. Dropping the future gives the turn away, after the
    /// checks under way; what was proposed by then stays proposed, and the guard of the next one copes with it.
    pub(crate) async fn run(
        &self,
        (store, quota): (&Store, &Quota),
        caller: Caller,
        command: Command,
    ) -> Result<Outcome, WriteError> {
        let busy = || WriteError::Final(Proposed::No.mark(errors::too_many_requests()));
        let _slot = self.slots.try_acquire().map_err(|_| busy())?;
        let mut guard = self.serial.clone().lock_owned().await;
        for _ in 0..ADMISSION_ATTEMPTS_MAX {
            let image = store.image();
            let config_guard = touches_config(&command).then(|| image.config_revision());
            let has_version = image.meta().version.is_some();
            let (admission, candidate) = (self.admission.clone(), command.clone());
            // The checks go on when the caller is gone, and hold the lane as long.
            let verdict =
                tokio::task::spawn_blocking(move || (admission.admit(&image, candidate), guard));
            let verdict = verdict.await.map_err(|error| {
                // A panic of the checks must not pass for an approval.
                let text = format!("skein: the admission check failed: {error}; see the log");
                WriteError::Final(Proposed::No.mark(Status::internal(text)))
            });
            let (verdict, held) = verdict?;
            guard = held;
            // For its first moments a mesh counts as 0.1, and would refuse every newer field.
            if verdict.is_err() && !has_version && wait_for_cluster_version(store).await {
                continue;
            }
            let admitted = verdict.map_err(|refusal| WriteError::Final(refusal.to_status()))?;
            // As it is stored: what came from another node may be longer on its way.
            quota.check(&admitted).map_err(WriteError::Final)?;
            let proposal = Proposal {
                command: admitted,
                caller: caller.clone(),
                config_guard,
            };
            let outcome = store.propose(&proposal).await?;
            if !matches!(
                outcome.result,
                Err(CommandError::ConfigGuardMismatch { .. })
            ) {
                return Ok(outcome);
            }
            // An outcome is given when the published image has it, so the next round sees it.
        }
        Err(busy())
    }
}

async fn wait_for_cluster_version(store: &Store) -> bool {
    let mut images = store.images();
    let agreed = images.wait_for(|image| image.meta().version.is_some());
    matches!(
        tokio::time::timeout(FIRST_VERSION_WAIT, agreed).await,
        Ok(Ok(_))
    )
}
