//! Plans, authorizes and commits the config changes of the control services.

use std::sync::Arc;

use control_api::v1;
use model::ConfigRevision;
use store_api::verdict::Proposed;
use store_mvcc::{Caller, Command, Image};
use store_server::{LeaderDeadline, StoreServer, caller_of};
use tonic::{Request, Status};

use crate::api::control::plan::{Plan, refused};
use crate::base::blocking;
use crate::config::admission::ConfigAdmission;
use crate::config::history::{self, Author, ChangeRequest, Origin};

/// How often a change is planned when its resources are modified concurrently.
const ATTEMPTS_MAX: usize = 5;

/// One call that changes the config.
pub(super) struct ConfigWrite {
    pub(super) caller: Caller,
    pub(super) deadline: LeaderDeadline,
    pub(super) request: ChangeRequest,
    pub(super) dry_run: bool,
    /// The config revision of the plan that the client has approved.
    pub(super) expected: Option<ConfigRevision>,
}

/// The effect of a change, or of a dry run.
pub(super) struct Written {
    pub(super) response: v1::ApplyResponse,
    pub(super) is_staged: bool,
    pub(super) ended_rollout: Option<ConfigRevision>,
    pub(super) restored: Option<ConfigRevision>,
}

/// Writes config through one node's store.
pub(super) struct ConfigWriter<'a> {
    pub(super) server: &'a StoreServer,
    /// Validates dry runs, which are never proposed.
    pub(super) admission: &'a Arc<ConfigAdmission>,
}

impl ConfigWrite {
    /// A write without options.
    pub(super) fn of<T>(server: &StoreServer, call: &Request<T>, claimed_author: &str) -> Self {
        Self {
            caller: caller_of(call),
            deadline: server.leader_deadline(call.metadata()),
            request: ChangeRequest {
                author: Author::of(call.extensions(), claimed_author),
                ..ChangeRequest::default()
            },
            dry_run: false,
            expected: None,
        }
    }
}

impl ConfigWriter<'_> {
    /// Commits what `planner` derives from the committed config, and plans again if that changes in
    /// between. `planner` may block.
    pub(super) async fn write(
        &self,
        write: ConfigWrite,
        planner: impl Fn(&Image) -> Result<Plan, Status> + Send + Sync + 'static,
    ) -> Result<Written, Status> {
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
            if let Some(written) = self.attempt(&write, image, plan).await? {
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
        write: &ConfigWrite,
        image: Image,
        plan: Plan,
    ) -> Result<Option<Written>, Status> {
        let (server, caller, deadline) = (self.server, &write.caller, write.deadline);
        let txn = plan.txn();
        let command = Command::Txn(txn.clone());
        // The response contains the resources, so the caller must be authorized for their keys.
        server.authorize(caller, &command, deadline).await?;
        let needs_base = plan.reads_whole_config || write.expected.is_some();
        let request = ChangeRequest {
            base: needs_base.then(|| image.config_revision()),
            restored: plan.restored,
            ..write.request.clone()
        };
        let mut written = Written {
            response: v1::ApplyResponse {
                config_revision: image.config_revision().0,
                revision: image.revision(),
                changes: plan.changes,
            },
            is_staged: false,
            ended_rollout: plan.ends_rollout,
            restored: plan.restored,
        };
        if plan.ops.is_empty() && plan.ends_rollout.is_none() {
            return Ok(Some(written));
        }
        if write.dry_run {
            written.is_staged = self.dry_run(image, command, request).await?;
            return Ok(Some(written));
        }
        let Some(outcome) = history::commit(server, caller, txn, &request, deadline).await? else {
            return Ok(None);
        };
        written.response.config_revision = outcome.config_revision.0;
        written.response.revision = outcome.revision;
        written.is_staged = self.is_staged(outcome.config_revision, write).await;
        Ok(Some(written))
    }

    async fn dry_run(
        &self,
        image: Image,
        command: Command,
        request: ChangeRequest,
    ) -> Result<bool, Status> {
        let admission = Arc::clone(self.admission);
        let check = move || admission.dry_run(&image, command, &request);
        match tokio::task::spawn_blocking(check).await {
            Ok(result) => result.map_err(|refusal| refused(&refusal.message)),
            Err(join_error) => Err(Status::internal(format!(
                "skein: config validation failed unexpectedly: {join_error}"
            ))),
        }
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
                history::Delivery::Default { rollout: true, .. }
            ),
        }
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
