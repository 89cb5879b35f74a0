//! The leader's queue for writes below `/skein/`, which are admitted one at a time.
//!
//! A command is admitted against the newest image and proposed with that image's config revision as
//! a guard. If the config changed in between, it is admitted again. The validation itself is behind
//! [`Admission`].
//!
//! Endpoint registrations do not depend on the config or on each other. They have their own queue,
//! which they leave before they are proposed, so a burst shares log entries and delays no config.

use std::borrow::Cow;
use std::sync::Arc;

use host::spawn_blocking;
use model::{ENDPOINT_PREFIX, MODULE_PREFIX};
use store_api::errors;
use store_api::verdict::Proposed;
use store_mvcc::{Command, CommandError, Image, Outcome, Proposal, touches_config};
use store_raft::Store;
use tokio::sync::{Mutex, Semaphore};
use tonic::{Extensions, Status};

use crate::limits::{ADMISSION_ATTEMPTS_MAX, ADMISSION_QUEUE_MAX, REGISTRATION_QUEUE_MAX};
use crate::request::context::ChangeContext;
use crate::request::error::WriteError;
use crate::write::admission::{Admission, AdmissionError, Admitted};
use crate::write::internal;
use crate::write::quota::Quota;

pub(crate) struct AdmissionQueue {
    admission: Arc<dyn Admission>,
    config: Queue,
    registrations: Queue,
}

struct Queue {
    slots: Arc<Semaphore>,
    serial: Arc<Mutex<()>>,
}

impl Queue {
    fn new(capacity: usize) -> Self {
        Self {
            slots: Arc::new(Semaphore::new(capacity)),
            serial: Arc::default(),
        }
    }
}

impl AdmissionQueue {
    pub(crate) fn new(admission: Arc<dyn Admission>) -> Self {
        Self {
            admission,
            config: Queue::new(ADMISSION_QUEUE_MAX),
            registrations: Queue::new(REGISTRATION_QUEUE_MAX),
        }
    }

    pub(crate) fn context_of(&self, call: &Extensions) -> Option<ChangeContext> {
        self.admission.context_of(call)
    }

    /// Seals the secrets in a config change before it is forwarded to the leader.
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

    /// Returns the refusal that the command would get, and proposes nothing.
    pub(crate) async fn dry_run(
        &self,
        image: Image,
        quota: &Quota,
        command: &Command,
    ) -> Result<(), Status> {
        let result = spawn_blocking(self.check(image, quota, command, None)).await;
        let result = result.map_err(|error| Status::internal(error.to_string()))?;
        result.map(drop).map_err(|error| error.to_status())
    }

    /// Waits in the queue, then admits and proposes the command. If the future is dropped, the next
    /// command starts once a running validation has finished. A proposal that was already made
    /// stands, and the next command's config guard detects it.
    pub(crate) async fn run(
        &self,
        store: &Store,
        quota: &Quota,
        proposal: Proposal,
        context: Option<ChangeContext>,
    ) -> Result<Outcome, WriteError> {
        let command = &proposal.command;
        let busy = || WriteError::Final(Proposed::No.mark(errors::too_many_requests()));
        // Whether a module may change depends on the config too.
        let is_guarded = context.is_some()
            || touches_config(command)
            || command.writes_below(MODULE_PREFIX.as_bytes());
        let is_registration = !is_guarded && command.writes_below(ENDPOINT_PREFIX.as_bytes());
        let queue = if is_registration {
            &self.registrations
        } else {
            &self.config
        };
        let slot = queue.slots.clone().try_acquire_owned();
        let slot = Arc::new(slot.map_err(|_| busy())?);
        if self.admission.may_be_slow(command) {
            let check = self.check(store.image(), quota, command, context.as_ref());
            let slot = Arc::clone(&slot);
            // Only the verdict inside the queue counts. The slot limits abandoned checks too.
            drop(spawn_blocking(move || (check(), slot)).await);
        }
        let mut guard = queue.serial.clone().lock_owned().await;
        for _ in 0..ADMISSION_ATTEMPTS_MAX {
            let image = store.image();
            let config_guard = is_guarded.then(|| image.config_revision());
            let check = self.check(image, quota, command, context.as_ref());
            // Validation continues if the caller is dropped, and holds the lock until it finishes.
            let result = spawn_blocking(move || (check(), guard));
            let (result, returned_guard) = result.await.map_err(|error| panicked(&error))?;
            guard = returned_guard;
            let Admitted { command, history } =
                result.map_err(|error| WriteError::Final(error.to_status()))?;
            if !context.as_ref().is_some_and(|context| context.is_rollback) {
                // Check the command as it will be stored. The forwarded form may be larger.
                quota.check(&command).map_err(WriteError::Final)?;
            }
            let history = history.or_else(|| internal::hide_history(&command));
            let proposal = Proposal {
                command,
                caller: proposal.caller.clone(),
                config_guard,
                history: history.map(Box::new),
                id: proposal.id.clone(),
                author: proposal.author.clone(),
                keys: proposal.keys.clone(),
            };
            if is_registration {
                drop(guard);
                return Ok(store.propose(&proposal).await?);
            }
            let outcome = store.propose(&proposal).await?;
            if !matches!(
                outcome.result,
                Err(CommandError::ConfigGuardMismatch { .. })
            ) {
                return Ok(outcome);
            }
            // The published image already includes this outcome, so the next attempt sees it.
        }
        Err(busy())
    }

    /// The validation of `command`, to run on a blocking thread.
    fn check(
        &self,
        image: Image,
        quota: &Quota,
        command: &Command,
        context: Option<&ChangeContext>,
    ) -> impl FnOnce() -> Result<Admitted, AdmissionError> + Send + use<> {
        let (admission, command) = (self.admission.clone(), command.clone());
        let (context, quota_bytes) = (context.cloned(), quota.bytes());
        move || admission.admit_change(&image, command, context.as_ref(), quota_bytes)
    }
}

/// A panic during validation must not count as approval.
fn panicked(error: &tokio::task::JoinError) -> WriteError {
    let text = format!("skein: the admission check failed: {error}; see the log");
    WriteError::Final(Proposed::No.mark(Status::internal(text)))
}
