//! `skein.change.v1.Proposals`: `Changes.Apply` with a precondition, warnings and the impact.

use std::collections::BTreeSet;
use std::sync::Arc;

use control_api::change::proposals_server::Proposals;
use control_api::{ACCEPT_KEY, change as pb};
use mesh_identity::Role;
use node_base::blocking;
use node_config::history::{Access, Delivery};
use node_mesh::reports::Reporters;
use node_observe::status::handle::StatusHandle;
use node_trust::identity::verifier::MeshCaller;
use parking_lot::Mutex;
use store_api::verdict::Proposed;
use store_mvcc::Image;
use tokio::time::Instant;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};

use super::ChangeService;
use super::apply::{self, Apply};
use crate::control::assessor::Assessor;
use crate::control::precondition;
use crate::control::proposals::SelectionCache;
use crate::control::verdict::Acceptance;
use crate::control::writer::{ConfigWriter, Written};

/// Assesses and commits changes through one node's store.
pub(crate) struct ProposalService {
    pub(crate) changes: ChangeService,
    pub(crate) reporters: Reporters,
    pub(crate) status: StatusHandle,
    pub(crate) selections: Arc<Mutex<SelectionCache>>,
}

impl Proposals for ProposalService {
    async fn submit(
        &self,
        mut call: Request<pb::SubmitRequest>,
    ) -> Result<Response<pb::SubmitResponse>, Status> {
        let request = std::mem::take(call.get_mut());
        let timeout = rpc::response_timeout(call.metadata().as_ref());
        let ids = accepted_ids(call.metadata())?;
        let assessor = Assessor {
            reporters: self.reporters.clone(),
            status: self.status.clone(),
            selections: Arc::clone(&self.selections),
            acceptance: Acceptance {
                all: request.accept_impact,
                ids: ids.unwrap_or_default(),
            },
            respond_by: timeout.and_then(|it| Instant::now().checked_add(it)),
        };
        let call = call.map(|_| request.change.unwrap_or_default());
        let applying = self
            .changes
            .apply_change(call, request.if_revision, Some(assessor));
        let mut written = applying.await?;
        let assessed = std::mem::take(&mut written.assessed);
        Ok(Response::new(pb::SubmitResponse {
            warnings: std::mem::take(&mut written.warnings),
            change: Some(written.into()),
            refused: assessed.is_refused(),
            impact: assessed.impact_json(),
        }))
    }
}

impl ChangeService {
    pub(super) async fn apply_change(
        &self,
        call: Request<pb::ApplyRequest>,
        if_revision: Option<i64>,
        assessor: Option<Assessor>,
    ) -> Result<Written, Status> {
        let delivery = apply::delivery(call.get_ref())?;
        let mut write = self.write_of(&call, call.get_ref().options.as_ref(), delivery)?;
        let role = call.extensions().get::<MeshCaller>().map(MeshCaller::role);
        if role == Some(Role::Viewer) && !write.dry_run {
            return Err(Proposed::No.mark(Status::permission_denied(
                "skein: permission denied for the role viewer, which may only use --dry-run; log \
                 in with an admin token, or pass --data-dir on a server",
            )));
        }
        write.request.is_manual = call.get_ref().owner.is_empty();
        write.assessor = assessor;
        let (request, caller) = (call.into_inner(), write.caller.clone());
        let apply = blocking::run(move || Apply::read(&request, caller)).await?;
        let (keys, caller) = (self.keys.clone(), write.caller.clone());
        let planner = move |image: &Image| {
            if delivery == Delivery::AllNow {
                // It ends any writer's roll-out, and overrides the policy.
                Access::new(image, &caller).check_all("--all-now")?;
            }
            let plan = apply.plan(image, &keys)?;
            if let Some(revision) = if_revision {
                precondition::check(image, &caller, &plan.changes, revision)?;
            }
            Ok(plan)
        };
        self.wait_for_cluster_version().await;
        let (server, admission) = (&self.server, &self.admission);
        ConfigWriter { server, admission }
            .write(write, planner)
            .await
    }
}

fn accepted_ids(metadata: &MetadataMap) -> Result<Option<BTreeSet<String>>, Status> {
    let ids = metadata
        .get(ACCEPT_KEY)
        .map(|it| serde_json::from_slice(it.as_bytes()));
    ids.transpose().map_err(|error| {
        Status::invalid_argument(format!(
            "skein: {ACCEPT_KEY} must be a JSON array of ids: {error}"
        ))
    })
}
