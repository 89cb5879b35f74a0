//! The write path, for every write on this node: from the client port, the control API or a
//! follower.
//!
//! [`Writer::submit`] validates and authorizes a command, then proposes it if this node is the
//! leader, or forwards it. It retries until the deadline, but only while the command was certainly
//! not proposed, and every error states whether it was. On the leader, [`Writer::submit_as_leader`]
//! makes the remaining checks. A forwarded write gets an id, so that it can be retried safely.

pub(crate) mod admission;
pub(crate) mod admission_queue;
pub(crate) mod internal;
pub(crate) mod key_owners;
pub(crate) mod key_policies;
mod once;
pub(crate) mod quota;
pub(crate) mod reserved;

use std::sync::Arc;
use std::time::Duration;

use model::reason::Reason;
use store_api::verdict::{Proposed, reason_of};
use store_api::{errors, write_id};
use store_mvcc::{Caller, Command, Image, Outcome, Proposal, ProposalId, touches_config};
use store_raft::{Leader, ProposeError, RaftStatus, ReadError, Role, Store, validate_proposal};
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
use crate::request::response::{WriteOutcome, command_error};
use crate::write::admission::Admission;
use crate::write::admission_queue::AdmissionQueue;
use crate::write::key_owners::KeyOwners;
use crate::write::key_policies::{KeyPolicies, check_author, lacks_author};
use crate::write::quota::{LeaseId, Quota};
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
    owners: Arc<KeyOwners>,
    policies: Arc<KeyPolicies>,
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

/// A write on its way to the leader.
pub(crate) struct Submission<'a> {
    pub(crate) proposal: Proposal,
    pub(crate) context: Option<ChangeContext>,
    /// The client's call, which identifies the author.
    pub(crate) call: Option<&'a Extensions>,
    deadline: LeaderDeadline,
}

impl Submission<'_> {
    pub(crate) fn new(caller: &Caller, command: Command, deadline: LeaderDeadline) -> Self {
        let proposal = Proposal {
            caller: caller.clone(),
            ..Proposal::new(command)
        };
        Self {
            proposal,
            context: None,
            call: None,
            deadline,
        }
    }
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
        let policies = Arc::new(KeyPolicies::new(admission.clone()));
        let admission_queue = AdmissionQueue::new(admission);
        let quota = Quota::new(limits.quota_bytes, store.images());
        Self {
            inner: Arc::new(Inner {
                store,
                admission_queue,
                versions,
                quota,
                owners: Arc::new(KeyOwners::new(limits.quota_bytes)),
                policies,
                leader,
                authorizer,
                lease_clock,
                limits,
            }),
        }
    }

    /// Shows which clients have filled the store through this server.
    pub fn key_owners(&self) -> Arc<KeyOwners> {
        Arc::clone(&self.inner.owners)
    }

    pub(crate) fn quota(&self) -> &Quota {
        &self.inner.quota
    }

    pub(crate) async fn check_admission(
        &self,
        image: Image,
        command: &Command,
    ) -> Result<(), Status> {
        let queue = &self.inner.admission_queue;
        queue.dry_run(image, self.quota(), command).await
    }

    pub(crate) fn policies(&self) -> Arc<KeyPolicies> {
        self.inner.policies.clone()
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
        self.submit_change(caller, command, None, None, leader_deadline)
            .await
    }

    /// Like [`Writer::submit`], with the client's `id`. With a `context`, the command is a config
    /// change, and passes admission even if it writes nothing.
    ///
    /// # Errors
    /// Those of [`Writer::submit`].
    pub async fn submit_change(
        &self,
        caller: &Caller,
        command: Command,
        context: Option<ChangeContext>,
        id: Option<ProposalId>,
        leader_deadline: LeaderDeadline,
    ) -> Result<WriteOutcome, Status> {
        let mut write = Submission::new(caller, command, leader_deadline);
        (write.context, write.proposal.id) = (context, id);
        self.submit_limited(&mut write, TxnLimit::Internal).await
    }

    /// The context of an etcd client's command, if it changes config.
    pub(crate) fn context_of(&self, command: &Command, call: &Extensions) -> Option<ChangeContext> {
        if !touches_config(command) {
            return None;
        }
        self.inner.admission_queue.context_of(call)
    }

    /// Like [`Writer::submit_change`], with a limit on transaction size.
    pub(crate) async fn submit_limited(
        &self,
        write: &mut Submission<'_>,
        limit: TxnLimit,
    ) -> Result<WriteOutcome, Status> {
        let Inner {
            store, policies, ..
        } = &*self.inner;
        if store.check_image(|image| lacks_author(image, &write.proposal)) {
            policies.set_author(&mut write.proposal, write.call);
        }
        let Proposal {
            caller,
            command,
            id,
            ..
        } = &write.proposal;
        self.validate(&write.proposal, limit)?;
        corruption::check(store)?;
        self.inner
            .authorizer
            .authorize(caller, command, write.deadline)
            .await?;
        if let Some(id) = id.as_ref().filter(|id| id.cancels) {
            return Ok(Box::pin(self.settle(caller, id, write.deadline)).await?.0);
        }
        let assigns_id = id.is_none();
        match self.send(write, assigns_id).await {
            Err(status) => {
                quota::record_refusal(&write.proposal, &status);
                Box::pin(self.recover(write, assigns_id, status)).await
            }
            Ok(outcome) => {
                let image = || store.images().borrow().clone();
                (self.inner.owners).record(&write.proposal, &outcome, image);
                Ok(outcome)
            }
        }
    }

    /// Proposes or forwards a write. With `assigns_id`, it gets an id if it is forwarded.
    async fn send(
        &self,
        write: &mut Submission<'_>,
        assigns_id: bool,
    ) -> Result<WriteOutcome, Status> {
        let (proposal, context, leader_deadline) =
            (&mut write.proposal, &write.context, write.deadline);
        let deadline = Instant::now() + self.inner.limits.request_deadline;
        let mut status = self.inner.store.status_watch();
        let mut proposed = Proposed::No;
        loop {
            let (role, leader) = {
                let status = status.borrow_and_update();
                (status.role, remote_leader(&status).cloned())
            };
            let attempt = match (role, &leader) {
                (Role::Stopped, _) => return Err(proposed.mark(errors::stopped())),
                (Role::Leader, _) => {
                    self.submit_as_leader(Box::new(proposal.clone()), context.clone())
                        .await
                }
                (_, Some(leader)) => {
                    if assigns_id {
                        proposal.id = self.new_id(proposal);
                    }
                    let sent = self.inner.admission_queue.seal_for_forwarding(proposal);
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
                // This node has not applied the policy yet.
                Err(WriteError::Final(status))
                    if proposal.author.is_none()
                        && reason_of(&status) == Some(Reason::AuthorRequired) =>
                {
                    self.inner.policies.set_author(proposal, write.call);
                    continue;
                }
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
            let leader_change =
                status.wait_for(|now| (now.role, remote_leader(now)) != (role, leader.as_ref()));
            let _ = timeout_at(leader_deadline.next_attempt(), leader_change).await;
        }
    }

    /// Rejects what no leader would accept, so that it does not wait for one.
    pub(crate) fn validate(&self, proposal: &Proposal, limit: TxnLimit) -> Result<(), Status> {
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
        proposal: Box<Proposal>,
        context: Option<ChangeContext>,
    ) -> Result<WriteOutcome, WriteError> {
        let store = &self.inner.store;
        // The checks must see every acknowledged policy and alarm. A keep-alive waits for no disk.
        if !store.has_applied_earlier_terms() && !matches!(proposal.command, Command::KeepAlive(_))
        {
            let caught_up = Box::pin(store.read_barrier()).await;
            caught_up.map_err(|error| match error {
                ReadError::TimedOut(_) => WriteError::Final(Proposed::No.mark(errors::timeout())),
                _ => WriteError::NotLeader(None),
            })?;
        }
        if proposal.id.is_some() && store.write_position().is_none() {
            return Err(WriteError::Final(Proposed::No.mark(write_id::expired())));
        }
        let outcome =
            if context.is_none() && internal::is_own_write(&proposal.caller, &proposal.command) {
                // The rare paths are boxed, because every write moves this future several times.
                Box::pin(self.propose_internal(proposal.command, proposal.id)).await?
            } else {
                self.propose_checked(proposal, context).await?
            };
        WriteOutcome::new(outcome).map_err(WriteError::Final)
    }

    async fn propose_internal(
        &self,
        command: Command,
        id: Option<ProposalId>,
    ) -> Result<Outcome, WriteError> {
        let store = &self.inner.store;
        check_writable(&store.image(), &Caller::Internal, &command)?;
        Ok(store
            .propose(&Proposal {
                id,
                ..Proposal::internal(command)
            })
            .await?)
    }

    async fn propose_checked(
        &self,
        mut proposal: Box<Proposal>,
        context: Option<ChangeContext>,
    ) -> Result<Outcome, WriteError> {
        let Inner {
            store,
            versions,
            quota,
            policies,
            lease_clock,
            limits,
            ..
        } = &*self.inner;
        versions.wait_for_floor(&proposal.command).await?;
        // Only the leader decides these.
        (proposal.config_guard, proposal.history) = (None, None);
        let needs_check = store.check_image(|image| {
            check_author(image, &proposal).map_err(WriteError::Final)?;
            check_writable(image, &proposal.caller, &proposal.command)
                .map(|()| policies.needs_check(image, &proposal.command))
        })?;
        let (lease_id, command) = (LeaseId::of(&proposal.command), proposal.command);
        proposal.command = store.check_image(|image| lease_clock.stamp(command, image, limits));
        let (caller, command) = (&proposal.caller, &proposal.command);
        versions.check_command(command).map_err(WriteError::Final)?;
        let alarms = match &context {
            // Like a read, a rollback is blocked by `CORRUPT` but not by `NOSPACE`.
            Some(context) if context.is_rollback => store.check_image(alarms::check_read),
            _ => store.check_image(|image| alarms::check_write(image, caller, command)),
        };
        alarms.map_err(WriteError::Final)?;
        quota
            .check_service(caller, command)
            .map_err(WriteError::Final)?;
        if needs_check {
            Box::pin(policies.clone().check(store.image(), command.clone()))
                .await
                .map_err(WriteError::Final)?;
        }
        let route = route(command).map_err(|error| WriteError::Final(error.to_status()))?;
        Ok(match route {
            Route::Direct if context.is_none() => match proposal.command {
                Command::Compact { revision } => {
                    Box::pin(compaction::compact(store, proposal.caller, revision)).await?
                }
                Command::KeepAlive(op) => {
                    Box::pin(lease_clock.keep_alive(store, proposal.caller, op)).await?
                }
                _ => {
                    (quota.check_direct(caller, command, lease_id)).map_err(WriteError::Final)?;
                    proposal.history = internal::hide_history(command).map(Box::new);
                    store.propose(&proposal).await?
                }
            },
            Route::Direct | Route::Admission => {
                internal::check_deletes(&store.image(), command)
                    .map_err(|error| WriteError::Final(error.to_status()))?;
                let queue = &self.inner.admission_queue;
                Box::pin(queue.run(store, quota, *proposal, context)).await?
            }
        })
    }
}

/// The leader to which this node forwards writes.
fn remote_leader(status: &RaftStatus) -> Option<&Leader> {
    status
        .leader
        .as_ref()
        .filter(|_| status.role != Role::Leader)
}

/// Rejects a write during an import. Apply does that too, but this keeps clients' retries out of
/// the log and the admission queue.
fn check_writable(image: &Image, caller: &Caller, command: &Command) -> Result<(), WriteError> {
    let writable = image.check_writable(caller, command);
    writable.map_err(|error| WriteError::Final(command_error(&error)))
}
