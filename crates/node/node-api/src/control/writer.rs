//! Plans, authorizes and commits the config changes of the control services.

use std::sync::Arc;

use bytes::Bytes;
use control_api::{change, v1};
use model::ConfigRevision;
use model::reason::Reason;
use node_base::blocking;
use node_config::admission::{ConfigAdmission, DryRun};
use node_config::history::{self, Access, Author, ChangeRequest, Delivery, Origin};
use node_config::staging::gate;
use prost::Message;
use proxy_syntax::Diagnostic;
use store_api::verdict::{Proposed, with_reason};
use store_api::write_id;
use store_mvcc::{Caller, Command, Image, ProposalId, TxnOp};
use store_raft::NOTE_BYTES_MAX;
use store_server::{LeaderDeadline, StoreServer, WriteOutcome, caller_of, write_id_of};
use tonic::{Request, Status};

use crate::control::assessor::{Assessed, Assessor, Candidate};
use crate::control::plan::{Plan, refused, refused_for};

/// How often a change is planned when its resources are modified concurrently.
const ATTEMPTS_MAX: usize = 5;

/// One call that changes the config.
pub(super) struct ConfigWrite {
    pub(super) caller: Caller,
    id: Option<ProposalId>,
    pub(super) deadline: LeaderDeadline,
    pub(super) request: ChangeRequest,
    pub(super) dry_run: bool,
    /// The config revision of the plan that the client has approved.
    pub(super) expected: Option<ConfigRevision>,
    /// Set if the client can show an impact, and accept it.
    pub(super) assessor: Option<Assessor>,
}

/// The effect of a change, or of a dry run.
pub(super) struct Written {
    pub(super) response: v1::ApplyResponse,
    pub(super) is_staged: bool,
    pub(super) ended_rollout: Option<ConfigRevision>,
    pub(super) restored: Option<ConfigRevision>,
    pub(super) kept_secrets: Vec<String>,
    pub(super) warnings: Vec<change::ConfigWarning>,
    pub(super) assessed: Assessed,
}

impl Written {
    /// The effect of `plan` on `image`, before it is assessed or committed. It takes the plan's lists.
    fn planned(plan: &mut Plan, image: &Image) -> Self {
        Self {
            response: v1::ApplyResponse {
                config_revision: image.config_revision().0,
                revision: image.revision(),
                changes: std::mem::take(&mut plan.changes),
            },
            is_staged: false,
            ended_rollout: plan.ends_rollout,
            restored: plan.restored,
            kept_secrets: std::mem::take(&mut plan.kept_secrets),
            warnings: Vec::new(),
            assessed: Assessed::default(),
        }
    }

    /// What the store keeps for a client whose response is lost; nothing if it is too large. The impact
    /// is left out, because samples of traffic are never written to disk.
    fn to_note(&self) -> Bytes {
        let mut response = self.response.clone();
        if response.encoded_len() > NOTE_BYTES_MAX / 8 {
            for change in response
                .changes
                .iter_mut()
                .filter(|it| it.action() == v1::Action::Unchanged)
            {
                (change.before, change.after) = Default::default();
            }
        }
        let note = change::SubmitResponse {
            change: Some(self.with_result(response)),
            warnings: self.warnings.clone(),
            ..Default::default()
        };
        match note.encoded_len() {
            ..=NOTE_BYTES_MAX => note.encode_to_vec().into(),
            _ => Bytes::new(),
        }
    }

    fn from_note(note: Bytes) -> Option<Self> {
        let note = change::SubmitResponse::decode(note).ok()?;
        let change = note.change?;
        let version = |number| (number > 0).then_some(ConfigRevision(number));
        Some(Self {
            response: change.result?,
            is_staged: change.staged,
            ended_rollout: version(change.ended_rollout),
            restored: version(change.restored_version),
            kept_secrets: change.kept_secrets,
            warnings: note.warnings,
            assessed: Assessed::default(),
        })
    }

    fn with_result(&self, result: v1::ApplyResponse) -> change::ChangeResponse {
        change::ChangeResponse {
            result: Some(result),
            staged: self.is_staged,
            ended_rollout: self.ended_rollout.unwrap_or_default().0,
            restored_version: self.restored.unwrap_or_default().0,
            kept_secrets: self.kept_secrets.clone(),
            impact: Bytes::new(),
        }
    }
}

impl From<Written> for change::ChangeResponse {
    fn from(mut written: Written) -> Self {
        let result = std::mem::take(&mut written.response);
        Self {
            impact: written.assessed.impact_json(),
            ..written.with_result(result)
        }
    }
}

/// Writes config through one node's store.
pub(super) struct ConfigWriter<'a> {
    pub(super) server: &'a StoreServer,
    /// Validates dry runs, which are never proposed.
    pub(super) admission: &'a Arc<ConfigAdmission>,
}

impl ConfigWrite {
    /// A write without options.
    pub(super) fn of<T>(
        server: &StoreServer,
        call: &Request<T>,
        claimed_author: &str,
    ) -> Result<Self, Status> {
        Ok(Self {
            id: write_id_of(call.metadata())?,
            caller: caller_of(call),
            deadline: server.leader_deadline(call.metadata()),
            request: ChangeRequest {
                author: Author::of(call.extensions(), claimed_author),
                is_manual: true,
                ..ChangeRequest::default()
            },
            dry_run: false,
            expected: None,
            assessor: None,
        })
    }
}

impl ConfigWriter<'_> {
    /// Commits what `planner` derives from the committed config, and plans again if that changes in
    /// between. `planner` may block.
    pub(super) async fn write(
        &self,
        mut write: ConfigWrite,
        planner: impl Fn(&Image) -> Result<Plan, Status> + Send + Sync + 'static,
    ) -> Result<Written, Status> {
        if let Some(id) = write.id.as_ref().filter(|id| id.cancels && !write.dry_run) {
            let (outcome, note) = self
                .server
                .writer()
                .settle(&write.caller, id, write.deadline)
                .await?;
            let mut written = note
                .and_then(Written::from_note)
                .ok_or_else(|| Proposed::Unknown.mark(write_id::too_large()))?;
            self.complete(&mut written, &outcome, &write).await;
            return Ok(written);
        }
        let planner = Arc::new(planner);
        for _ in 0..ATTEMPTS_MAX {
            // Diff against the committed state, not a possibly stale local one. If that read fails,
            // nothing was written and the client may retry on another node.
            let image = self.server.linearizable_image(write.deadline).await;
            let image = image.map_err(|status| Proposed::No.mark(status))?;
            check_expected(&image, write.expected)?;
            let (planner, planned) = (Arc::clone(&planner), image.clone());
            let plan = blocking::run(move || planner(&planned)).await;
            let plan = plan.map_err(|status| Proposed::No.mark(status))?;
            if let Some(written) = self.attempt(&mut write, image, plan).await? {
                return Ok(written);
            }
        }
        Err(Proposed::No.mark(Status::aborted(
            "skein: the resources are being changed concurrently; nothing was changed, try \
             again",
        )))
    }

    /// Returns `None` if the plan is out of date.
    async fn attempt(
        &self,
        write: &mut ConfigWrite,
        image: Image,
        mut plan: Plan,
    ) -> Result<Option<Written>, Status> {
        let (server, caller, revision) = (self.server, &write.caller, image.config_revision());
        let txn = plan.txn();
        let is_preview = self.authorize(write, &image, &txn).await?;
        let needs_base = plan.reads_whole_config || write.expected.is_some();
        let mut request = ChangeRequest {
            base: needs_base.then_some(revision),
            restored: plan.restored,
            delivery: plan.delivery.unwrap_or(write.request.delivery),
            ..write.request.clone()
        };
        // A preview is validated as an administrator's change.
        request.author.user.take_if(|_| is_preview);
        let mut written = Written::planned(&mut plan, &image);
        let skips_stages = skips_stages(&request, &written, &image);
        let has_effect = !plan.ops.is_empty() || plan.ends_rollout.is_some();
        let acceptance = plan.acceptance.filter(|_| has_effect);
        let mut candidate = None;
        if write.assessor.is_some() || acceptance.is_some() || (write.dry_run && has_effect) {
            let validated = self.dry_run(image.clone(), Command::Txn(txn.clone()), request.clone());
            let validated = validated.await?;
            written.is_staged = validated.is_staged;
            candidate = Some(Candidate {
                validated,
                image,
                caller: caller.clone(),
                changes: written.response.changes.clone(),
                is_dry_run: write.dry_run,
                is_preview,
                is_manual: request.is_manual,
                ends_rollout: plan.ends_rollout,
            });
        }
        if let Some(assessor) = &write.assessor
            && let Some(candidate) = candidate.take()
        {
            check_assessable(assessor, &candidate, request.delivery).await?;
            written.assessed = assessor.assess(candidate).await;
            written.warnings = written.assessed.warnings.drain(..).map(warning).collect();
            // The verdict holds only for the config that was assessed.
            request.base = (needs_base || written.is_staged).then_some(revision);
            request.accepted = std::mem::take(&mut written.assessed.accepted);
            write.deadline = self.deadline_after(assessor);
        } else if let Some((candidate, acceptance)) = candidate.zip(acceptance) {
            let verdict = blocking::run(move || candidate.judge_access(&acceptance)).await;
            if verdict.is_refused && !write.dry_run {
                return Err(Proposed::No.mark(refused(&verdict.rollback_refusal())));
            }
            written.assessed.verdict = Some(verdict);
        }
        let mut version = None;
        if has_effect && !write.dry_run && !written.assessed.is_refused() {
            let id = write.id.as_ref().map(|id| with_note(id, &written));
            let committed = history::commit(server, caller, txn, &request, id, write.deadline);
            let Some(outcome) = committed.await? else {
                return Ok(None);
            };
            if skips_stages {
                let (version, author) = (outcome.config_revision, &request.author);
                tracing::warn!(%version, %author, "sent a config change to all nodes at once");
            }
            version = Some(outcome.config_revision);
            self.complete(&mut written, &outcome, write).await;
        }
        if let Some(assessor) = &write.assessor {
            assessor.remember(&mut written.assessed, &request, version);
        }
        Ok(Some(written))
    }

    /// The response contains the resources, so the caller must be authorized for their keys. Returns
    /// whether this is a preview: a dry run by a caller that may read all config and write none.
    async fn authorize(
        &self,
        write: &ConfigWrite,
        image: &Image,
        txn: &TxnOp,
    ) -> Result<bool, Status> {
        let access = Access::new(image, &write.caller);
        let is_preview = write.dry_run && access.reads_all() && access.check_writer().is_err();
        let mut txn = txn.clone();
        if is_preview {
            txn.success.clear();
        }
        access.check_txn(&txn)?;
        let command = Command::Txn(txn);
        (self
            .server
            .authorize(&write.caller, &command, write.deadline))
        .await?;
        Ok(is_preview)
    }

    /// Adds what only the commit reveals.
    async fn complete(&self, written: &mut Written, outcome: &WriteOutcome, write: &ConfigWrite) {
        written.response.config_revision = outcome.config_revision.0;
        written.response.revision = outcome.revision;
        written.is_staged = self.is_staged(outcome.config_revision, write).await;
    }

    /// The time of an assessment counts against the client's timeout, but not as waiting for a
    /// leader.
    fn deadline_after(&self, assessor: &Assessor) -> LeaderDeadline {
        let mut rest = Request::new(());
        if let Some(left) = assessor.time_left() {
            rest.set_timeout(left);
        }
        self.server.leader_deadline(rest.metadata())
    }

    async fn dry_run(
        &self,
        image: Image,
        command: Command,
        request: ChangeRequest,
    ) -> Result<DryRun, Status> {
        let admission = Arc::clone(self.admission);
        let check = move || admission.dry_run(&image, command, &request);
        let validated = match tokio::task::spawn_blocking(check).await {
            Ok(result) => result.map_err(|refusal| refused_for(&refusal.diagnostics)),
            Err(join_error) => Err(Status::internal(format!(
                "skein: config validation failed unexpectedly: {join_error}"
            ))),
        };
        validated.map_err(|status| Proposed::No.mark(status))
    }

    /// Whether the leader staged a committed version, which it may have done by policy.
    async fn is_staged(&self, number: ConfigRevision, write: &ConfigWrite) -> bool {
        let mut image = self.server.store().image();
        if image.config_revision() < number {
            let caught_up = self.server.linearizable_image(write.deadline).await;
            image = caught_up.unwrap_or(image);
        }
        match history::version(&image, number) {
            Some(version) => version.origin == Origin::Staged,
            None => matches!(
                write.request.delivery,
                Delivery::Default { rollout: true, .. }
            ),
        }
    }
}

/// Refuses a change before it gets a verdict. One on a change that cannot commit would let its author
/// probe the traffic of others.
async fn check_assessable(
    assessor: &Assessor,
    candidate: &Candidate,
    delivery: Delivery,
) -> Result<(), Status> {
    let refusal = match &candidate.validated.must_wait {
        Some(cause) if !candidate.is_dry_run => {
            Some(with_reason(Reason::RolloutActive, refused(cause)))
        }
        _ if delivery.is_rollback() => None,
        _ => assessor
            .confined_workers(candidate)
            .await
            .map(|it| refused(&it)),
    };
    refusal.map_or(Ok(()), |it| Err(Proposed::No.mark(it)))
}

fn with_note(id: &ProposalId, written: &Written) -> ProposalId {
    ProposalId {
        note: Some(written.to_note()),
        ..*id
    }
}

/// Whether `--all-now` overrides a roll-out or the policy. Otherwise it is an ordinary write.
fn skips_stages(request: &ChangeRequest, written: &Written, image: &Image) -> bool {
    request.delivery == Delivery::AllNow
        && (written.ended_rollout.is_some() || gate::stages_by_default(image))
}

fn warning(diagnostic: Diagnostic) -> change::ConfigWarning {
    change::ConfigWarning {
        resource: diagnostic.resource,
        path: diagnostic.path,
        message: diagnostic.message,
        remedy: diagnostic.remedy,
    }
}

fn check_expected(image: &Image, expected: Option<ConfigRevision>) -> Result<(), Status> {
    let current = image.config_revision();
    match expected {
        Some(expected) if expected != current => Err(Proposed::No.mark(Status::aborted(format!(
            "skein: the config is at revision {current}, but the change was planned at \
             {expected}; nothing was changed, try again"
        )))),
        _ => Ok(()),
    }
}
