//! The scripted `skein.change.v1` services of a fake node.

use std::collections::VecDeque;
use std::sync::Arc;

use control_api::change::changes_server::Changes;
use control_api::change::proposals_server::Proposals;
use control_api::change::rollouts_server::Rollouts;
use control_api::change::{self as pb, ChangeResponse};
use parking_lot::Mutex;
use tonic::{Request, Response, Status};

/// The scripted responses, and the requests that were received.
#[derive(Debug, Default)]
pub(crate) struct ChangeScript {
    /// The response to every apply and rollback.
    pub(crate) change: ChangeResponse,
    /// If set, every apply fails with this instead.
    pub(crate) refusal: Option<Status>,
    pub(crate) versions: Vec<pb::Version>,
    /// Returned in order; the last one repeats.
    pub(crate) rollouts: VecDeque<Result<pb::Rollout, Status>>,
    pub(crate) applied: Vec<pb::ApplyRequest>,
    pub(crate) rolled_back: Vec<pb::RollbackRequest>,
    pub(crate) steered: Vec<pb::SteerRequest>,
}

#[derive(Clone, Default)]
pub(crate) struct ChangeService(pub(crate) Arc<Mutex<ChangeScript>>);

impl ChangeScript {
    /// Every change has this result.
    pub(crate) fn returning(result: control_api::v1::ApplyResponse) -> Self {
        let mut script = Self::default();
        script.change.result = Some(result);
        script
    }

    /// Every change fails with this status.
    pub(crate) fn refusing(status: Status) -> Self {
        Self {
            refusal: Some(status),
            ..Self::default()
        }
    }

    fn changes(&self) -> Vec<control_api::v1::Change> {
        self.change.result.clone().unwrap_or_default().changes
    }
}

impl Proposals for ChangeService {
    async fn submit(
        &self,
        request: Request<pb::SubmitRequest>,
    ) -> Result<Response<pb::SubmitResponse>, Status> {
        let change = request.map(|submitted| submitted.change.unwrap_or_default());
        Ok(Response::new(pb::SubmitResponse {
            change: Some(self.apply(change).await?.into_inner()),
            ..Default::default()
        }))
    }
}

impl Changes for ChangeService {
    async fn apply(
        &self,
        request: Request<pb::ApplyRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        let mut script = self.0.lock();
        script.applied.push(request.into_inner());
        match &script.refusal {
            Some(refusal) => Err(refusal.clone()),
            None => Ok(Response::new(script.change.clone())),
        }
    }

    async fn rollback(
        &self,
        request: Request<pb::RollbackRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        let mut script = self.0.lock();
        script.rolled_back.push(request.into_inner());
        Ok(Response::new(script.change.clone()))
    }

    async fn history(
        &self,
        _: Request<pb::HistoryRequest>,
    ) -> Result<Response<pb::HistoryResponse>, Status> {
        Ok(Response::new(pb::HistoryResponse {
            versions: self.0.lock().versions.clone(),
            ..Default::default()
        }))
    }

    async fn show(
        &self,
        request: Request<pb::ShowRequest>,
    ) -> Result<Response<pb::ShowResponse>, Status> {
        let (script, number) = (self.0.lock(), request.get_ref().version());
        let version = script.versions.iter().find(|it| it.number == number);
        let version = version.ok_or_else(|| Status::not_found("skein: it is not kept"))?;
        Ok(Response::new(pb::ShowResponse {
            version: Some(version.clone()),
            changes: script.changes(),
            resources: script.changes().into_iter().map(|it| it.after).collect(),
        }))
    }

    async fn diff(
        &self,
        request: Request<pb::DiffRequest>,
    ) -> Result<Response<pb::DiffResponse>, Status> {
        Ok(Response::new(pb::DiffResponse {
            changes: self.0.lock().changes(),
            to: request.get_ref().to(),
        }))
    }
}

impl Rollouts for ChangeService {
    async fn status(
        &self,
        _: Request<pb::StatusRequest>,
    ) -> Result<Response<pb::StatusResponse>, Status> {
        let rollouts = &mut self.0.lock().rollouts;
        let next = match rollouts.len() > 1 {
            true => rollouts.pop_front(),
            false => rollouts.front().cloned(),
        };
        Ok(Response::new(pb::StatusResponse {
            rollouts: next.transpose()?.into_iter().collect(),
            config_revision: u64::MAX,
        }))
    }

    async fn steer(
        &self,
        request: Request<pb::SteerRequest>,
    ) -> Result<Response<pb::SteerResponse>, Status> {
        let mut script = self.0.lock();
        script.steered.push(request.into_inner());
        let rollout = script.rollouts.front().cloned().transpose()?;
        match rollout.filter(|it| it.undone_by == 0) {
            None => Err(Status::not_found("skein: no roll-out is active")),
            rollout => Ok(Response::new(pb::SteerResponse { rollout })),
        }
    }
}
