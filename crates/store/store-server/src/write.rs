//! The write path, for every write on this node: from the client port, the control API or a
//! follower.
//!
//! [`Writer::submit`] validates and authorizes a command, then proposes it if this node is the
//! leader, or forwards it. It retries until the deadline, but only while the command was certainly
//! not proposed, and every error states whether it was. On the leader, [`Writer::submit_as_leader`]
//! makes the remaining checks.

pub(crate) mod admission;
pub(crate) mod admission_queue;
pub(crate) mod internal;
pub(crate) mod quota;
pub(crate) mod reserved;

use std::sync::Arc;
use std::time::Duration;

use store_api::errors;
use store_api::verdict::Proposed;
use store_mvcc::{Caller, Command, HistoryOp, Image, Outcome, Proposal, touches_config};
use store_raft::{ProposeError, RaftStatus, Role, Store, validate_proposal};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use tonic::{Extensions, Status};

use crate::alarms;
use crate::auth::authorizer::Authorizer;
use crate::compaction;
use crate::corruption;
use crate::forward::client::LeaderClient;
use crate::lease::clock::LeaseClock;
use crate::limits::Limits;
use crate::membership::cluster_version::ClusterVersion;
use crate::request::context::ChangeContext;
use crate::request::deadline::LeaderDeadline;
use crate::request::error::{WriteError, invalid_proposal};
use crate::request::response::{CommandResponse, WriteOutcome, command_error};
use crate::write::admission::Admission;
use crate::write::admission_queue::AdmissionQueue;
use crate::write::quota::Quota;
use crate::write::reserved::{Route, check_compares, route};

/// How long a forwarded write waits for this node to apply it. If the node lags further, its
/// clients' serializable reads may not see their own writes.
const LOCAL_APPLY_TIMEOUT: Duration = Duration::from_millis(200);

/// Submits commands to the Raft log. Cheap to clone.
#[derive(Clone)]
pub struct Writer {
    inner: Arc<Inner>,
}

struct Inner {
    store: Store,
    admission_queue: AdmissionQueue,
    versions: ClusterVersion,
    quota: Quota,
    leader: Arc<LeaderClient>,
    authorizer: Authorizer,
    lease_clock: LeaseClock,
    limits: Limits,
}

/// Which limit applies to the number of operations in a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TxnLimit {
    /// The configured limit, as in etcd.
    Client,
    /// As many as fit into a proposal, for Skein's own writes.
    Internal,
}

impl Writer {
    pub(crate) fn new(
        admission: Arc<dyn Admission>,
        versions: ClusterVersion,
        leader: Arc<LeaderClient>,
        authorizer: Authorizer,
        lease_clock: LeaseClock,
        limits: Limits,
    ) -> Self {
        let store = authorizer.store().clone();
        let admission_queue = AdmissionQueue::new(admission);
        let quota = Quota::new(limits.quota_bytes, store.images());
        Self {
            inner: Arc::new(Inner {
                store,
                admission_queue,
                versions,
                quota,
                leader,
                authorizer,
                lease_clock,
                limits,
            }),
        }
    }

    pub(crate) fn quota(&self) -> &Quota {
        &self.inner.quota
    }

    pub(crate) fn versions(&self) -> &ClusterVersion {
        &self.inner.versions
    }

    /// Subscribes to this node's Raft status.
    pub(crate) fn status(&self) -> watch::Receiver<RaftStatus> {
        self.inner.store.status_watch()
    }

    /// This node's newest image, which may be stale.
    pub(crate) fn local_image(&self) -> Image {
        self.inner.store.image()
    }

    /// Commits a command on behalf of `caller` through the current leader, and returns its outcome
    /// once it is applied. Commands below `/skein/` pass admission first. A transaction may have
    /// any number of operations. Permissions are checked before the proposal and again in apply.
    ///
    /// # Errors
    /// etcd's errors, `skein: config refused: …`, or `Unavailable` if there is no leader. The
    /// metadata `skein-proposed` ([`Proposed::of`]) states whether the command was proposed.
    pub async fn submit(
        &self,
        caller: &Caller,
        command: Command,
        leader_deadline: LeaderDeadline,
    ) -> Result<WriteOutcome, Status> {
        self.submit_change(caller, command, None, leader_deadline)
            .await
    }

    /// Like [`Writer::submit`], for a config change. With a `context`, the command passes admission
    /// even if it writes nothing.
    ///
    /// # Errors
    /// Those of [`Writer::submit`].
    pub async fn submit_change(
        &self,
        caller: &Caller,
        command: Command,
        context: Option<ChangeContext>,
        leader_deadline: LeaderDeadline,
    ) -> Result<WriteOutcome, Status> {
        self.submit_limited(
            caller,
            command,
            context,
            TxnLimit::Internal,
            leader_deadline,
        )
        .await
    }

    /// The context of an etcd client's command, if it changes config and the leader can read one.
    pub(crate) fn context_of(&self, command: &Command, call: &Extensions) -> Option<ChangeContext> {
        if !touches_config(command) || self.local_image().cluster_version() < HistoryOp::SINCE {
            return None;
        }
        self.inner.admission_queue.context_of(call)
    }

    /// Like [`Writer::submit_change`], with a limit on transaction size.
    pub(crate) async fn submit_limited(
        &self,
        caller: &Caller,
        command: Command,
        context: Option<ChangeContext>,
        limit: TxnLimit,
        leader_deadline: LeaderDeadline,
    ) -> Result<WriteOutcome, Status> {
        let proposal = Proposal {
            caller: caller.clone(),
            ..Proposal::new(command)
        };
        self.validate(&proposal, limit)?;
        corruption::check(&self.inner.store)?;
        let authorizer = &self.inner.authorizer;
        authorizer
            .authorize(caller, &proposal.command, leader_deadline)
            .await?;
        let deadline = Instant::now() + self.inner.limits.request_deadline;
        let mut status = self.inner.store.status_watch();
        let mut proposed = Proposed::No;
        loop {
            let (role, leader) = {
                let status = status.borrow_and_update();
                (status.role, status.leader.clone())
            };
            let attempt = match (role, &leader) {
                (Role::Stopped, _) => return Err(proposed.mark(errors::stopped())),
                (Role::Leader, _) => {
                    self.submit_as_leader(caller.clone(), proposal.command.clone(), context.clone())
                        .await
                }
                (_, Some(leader)) => {
                    let sent = self.inner.admission_queue.seal_for_forwarding(&proposal);
                    let forwarded =
                        self.inner
                            .leader
                            .propose(leader, &sent, context.as_ref(), deadline);
                    let outcome = forwarded.await;
                    if let Ok(outcome) = &outcome {
                        self.wait_for_local_apply(outcome.revision, leader_deadline)
                            .await;
                    }
                    outcome
                }
                (_, None) => Err(WriteError::NotLeader(None)),
            };
            let was_attempted = role == Role::Leader || leader.is_some();
            let was_abandoned = was_attempted && matches!(attempt, Err(WriteError::NotLeader(_)));
            if was_abandoned && matches!(proposal.command, Command::Compact { .. }) {
                // A compaction runs in steps, and that leader may have committed some.
                proposed = Proposed::Unknown;
            }
            match attempt {
                Ok(outcome) => return Ok(outcome),
                Err(WriteError::Final(status)) if proposed == Proposed::Unknown => {
                    return Err(proposed.mark(status));
                }
                Err(WriteError::Final(status)) => return Err(status),
                Err(WriteError::NotLeader(_)) if !leader_deadline.is_expired() => {}
                Err(WriteError::NotLeader(_)) => {
                    let status = match (role, &leader) {
                        (Role::Leader, _) => {
                            Status::unavailable(format!("skein: {}", ProposeError::NoQuorum))
                        }
                        (_, None) => errors::no_leader(),
                        (_, Some(_)) => errors::timeout(),
                    };
                    return Err(proposed.mark(status));
                }
            }
            let leader_change = status.wait_for(|now| (now.role, &now.leader) != (role, &leader));
            let _ = timeout_at(leader_deadline.next_attempt(), leader_change).await;
        }
    }

    /// Rejects what no leader would accept, so that it does not wait for one.
    fn validate(&self, proposal: &Proposal, limit: TxnLimit) -> Result<(), Status> {
        let ops_max = match limit {
            TxnLimit::Client => self.inner.limits.txn_ops,
            TxnLimit::Internal => usize::MAX,
        };
        proposal
            .command
            .validate(ops_max)
            .map_err(|error| Proposed::No.mark(command_error(&error)))?;
        validate_proposal(proposal).map_err(invalid_proposal)?;
        check_compares(&proposal.command).map_err(|error| error.to_status())
    }

    /// Waits until this node has applied a forwarded write, as etcd's members do before they
    /// respond. Clients expect to read and watch their own writes on the same node.
    async fn wait_for_local_apply(&self, revision: i64, leader_deadline: LeaderDeadline) {
        if self.inner.store.check_image(Image::revision) >= revision {
            return;
        }
        let mut images = self.inner.store.images();
        let applied = images.wait_for(|image| image.revision() >= revision);
        // The client must not time out on a write that has succeeded.
        let deadline = leader_deadline.at.min(Instant::now() + LOCAL_APPLY_TIMEOUT);
        let _ = timeout_at(deadline, applied).await;
    }

    /// Checks, admits and proposes a command on this node, which is expected to be the leader.
    pub(crate) async fn submit_as_leader(
        &self,
        caller: Caller,
        command: Command,
        context: Option<ChangeContext>,
    ) -> Result<WriteOutcome, WriteError> {
        let outcome = if context.is_none() && internal::is_own_write(&caller, &command) {
            // The rare paths are boxed, because every write moves this future several times.
            Box::pin(self.propose_internal(command)).await?
        } else {
            self.propose_checked(caller, command, context).await?
        };
        let Outcome {
            revision,
            config_revision,
            result,
        } = outcome;
        let response = result.map_err(|error| WriteError::Final(command_error(&error)))?;
        let command_response = CommandResponse::new(response, revision).ok_or_else(|| {
            WriteError::Final(Status::internal(
                "skein: the outcome does not match the command",
            ))
        })?;
        Ok(WriteOutcome {
            revision,
            config_revision,
            response: command_response,
        })
    }

    async fn propose_internal(&self, command: Command) -> Result<Outcome, WriteError> {
        let store = &self.inner.store;
        self.inner.versions.initialize().await;
        internal::check_version(&store.image()).map_err(WriteError::Final)?;
        check_writable(&store.image(), &Caller::Internal, &command)?;
        Ok(store.propose(&Proposal::internal(command)).await?)
    }

    async fn propose_checked(
        &self,
        caller: Caller,
        command: Command,
        context: Option<ChangeContext>,
    ) -> Result<Outcome, WriteError> {
        let Inner {
            store,
            versions,
            quota,
            lease_clock,
            limits,
            ..
        } = &*self.inner;
        let command = store.check_image(|image| {
            check_writable(image, &caller, &command)
                .map(|()| lease_clock.stamp(command, image, limits))
        })?;
        if matches!(command, Command::Import(_)) {
            Box::pin(versions.initialize()).await;
        }
        versions
            .check_command(&command)
            .map_err(WriteError::Final)?;
        let alarms = match &context {
            // Like a read, a rollback is blocked by `CORRUPT` but not by `NOSPACE`.
            Some(context) if context.is_rollback => store.check_image(alarms::check_read),
            _ => store.check_image(|image| alarms::check_write(image, &caller, &command)),
        };
        alarms.map_err(WriteError::Final)?;
        quota
            .check_service(&caller, &command)
            .map_err(WriteError::Final)?;
        let route = route(&command).map_err(|error| WriteError::Final(error.to_status()))?;
        Ok(match route {
            Route::Direct if context.is_none() => match command {
                Command::Compact { revision } => {
                    Box::pin(compaction::compact(store, caller, revision)).await?
                }
                command => {
                    quota.check(&command).map_err(WriteError::Final)?;
                    let proposal = Proposal {
                        caller,
                        history: internal::hide_history(store, &command).map(Box::new),
                        ..Proposal::new(command)
                    };
                    store.propose(&proposal).await?
                }
            },
            Route::Direct | Route::Admission => {
                internal::check_deletes(&store.image(), &command)
                    .map_err(|error| WriteError::Final(error.to_status()))?;
                Box::pin(versions.initialize()).await;
                let queue = &self.inner.admission_queue;
                Box::pin(queue.run(store, quota, caller, command, context)).await?
            }
        })
    }
}

/// Rejects a write during an import. Apply does that too, but this keeps clients' retries out of
/// the log and the admission queue.
fn check_writable(image: &Image, caller: &Caller, command: &Command) -> Result<(), WriteError> {
    let writable = image.check_writable(caller, command);
    writable.map_err(|error| WriteError::Final(command_error(&error)))
}
