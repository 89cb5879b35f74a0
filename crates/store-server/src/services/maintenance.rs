//! etcd's Maintenance service: what a member's state is, and the chores that Skein does not have.
//!
//! Owns the translation of the status. Never stops the store for a chore.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt};
use lifecycle::Shutdown;
use model::NodeId;
use store_api::errors;
use store_api::etcdserverpb as pb;
use store_api::etcdserverpb::AlarmType;
use store_api::etcdserverpb::alarm_request::AlarmAction;
use store_api::etcdserverpb::maintenance_server::Maintenance;
use store_mvcc::Caller;
use store_raft::{MembershipError, Role, Store};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::{Request, Response, Status};

use crate::alarms;
use crate::auth::guard::{Access, caller_of};
use crate::auth::lockout;
use crate::corruption;
use crate::limits::{Limits, SNAPSHOT_STALL, SNAPSHOTS_MAX};
use crate::membership::downgrade;
use crate::read::Reads;
use crate::request::deadline::Patience;
use crate::request::header::Headers;
use crate::request::offload;
use crate::request::require_leader::has_leader;
use crate::request::response::auth_error;
use crate::write::Writes;

/// The version of etcd's interface that is spoken here: clients choose features by it.
pub(crate) const API_VERSION: &str = "3.7.0";

#[derive(Clone)]
pub(crate) struct MaintenanceService {
    store: Store,
    writes: Writes,
    reads: Reads,
    access: Access,
    headers: Headers,
    limits: Limits,
    /// Turns at taking a snapshot away.
    snapshots: Arc<Semaphore>,
    shutdown: Shutdown,
}

impl MaintenanceService {
    /// On `shutdown` snapshots under way end with an error.
    pub(crate) fn new(
        writes: Writes,
        reads: Reads,
        access: Access,
        headers: Headers,
        limits: Limits,
        shutdown: Shutdown,
    ) -> Self {
        Self {
            store: access.store().clone(),
            writes,
            reads,
            access,
            headers,
            limits,
            snapshots: Arc::new(Semaphore::new(SNAPSHOTS_MAX)),
            shutdown,
        }
    }
}

impl MaintenanceService {
    /// Those that operators raised, and those that this member raises by itself.
    fn alarms(&self) -> Vec<pb::AlarmMember> {
        let full = self.writes.quota().is_full().then(|| pb::AlarmMember {
            member_id: self.store.id().0,
            alarm: AlarmType::Nospace.into(),
        });
        let mut all: Vec<_> = alarms::raised(&self.store.image()).collect();
        for own in corruption::alarm(&self.store).into_iter().chain(full) {
            if !all.contains(&own) {
                all.push(own);
            }
        }
        all
    }

    /// Raises or clears an alarm; returns it unless there was nothing to do.
    async fn change_alarm(
        &self,
        request: pb::AlarmRequest,
        caller: &Caller,
        patience: Patience,
    ) -> Result<Option<pb::AlarmMember>, Status> {
        if request.alarm() == AlarmType::None {
            return Ok(None);
        }
        let alarm = pb::AlarmMember {
            member_id: request.member_id,
            alarm: request.alarm,
        };
        let image = self.reads.linearizable(patience).await?;
        let command = match request.action() {
            AlarmAction::Activate => Some(alarms::activate(&image, alarm)?),
            _ => alarms::deactivate(&image, alarm),
        };
        let Some(command) = command else {
            return Ok(None);
        };
        self.writes.submit(caller, command, patience).await?;
        Ok(Some(alarm))
    }
}

/// A snapshot on its way to one client.
struct Pieces {
    header: pb::ResponseHeader,
    /// Bytes that are still to come.
    left: u64,
    pieces: BoxStream<'static, Bytes>,
    store: Store,
    shutdown: Shutdown,
    _turn: OwnedSemaphorePermit,
}

impl Pieces {
    /// The next answer. The end comes without an error only after the last byte: whoever saves a
    /// snapshot takes a quiet end for a whole one.
    async fn next(&mut self) -> Result<Option<pb::SnapshotResponse>, Status> {
        let piece = tokio::select! {
            biased;
            () = self.shutdown.requested() => return Err(errors::stopped()),
            piece = self.pieces.next() => piece,
        };
        // What comes from a damaged state must not become anybody's backup.
        corruption::check(&self.store)?;
        let blob = match piece {
            Some(blob) => blob,
            None if self.left == 0 => return Ok(None),
            None => {
                let stall = SNAPSHOT_STALL.as_secs();
                return Err(Status::aborted(format!(
                    "skein: nothing of the snapshot was taken for {stall} s; save it anew"
                )));
            }
        };
        self.left = self.left.saturating_sub(blob.len() as u64);
        Ok(Some(pb::SnapshotResponse {
            header: Some(self.header),
            remaining_bytes: self.left,
            blob,
            version: API_VERSION.to_owned(),
        }))
    }
}

impl Maintenance for MaintenanceService {
    type SnapshotStream = BoxStream<'static, Result<pb::SnapshotResponse, Status>>;

    async fn status(
        &self,
        _: Request<pb::StatusRequest>,
    ) -> Result<Response<pb::StatusResponse>, Status> {
        let (image, status) = (self.store.image(), self.store.status());
        let bytes = i64::try_from(image.resident_bytes()).unwrap_or(i64::MAX);
        let in_use = i64::try_from(image.live_bytes()).unwrap_or(i64::MAX);
        let mut faults: Vec<String> = status.fatal.iter().cloned().collect();
        let leader = status.leader.as_ref().filter(|_| has_leader(&status));
        if leader.is_none() {
            faults.push(errors::no_leader().message().to_owned());
        }
        faults.extend(corruption::fault(&self.store).map(|fault| format!("skein: {fault}")));
        let quota = self.writes.quota();
        // As etcd writes its alarms here.
        faults.extend(self.alarms().iter().map(|alarm| {
            let kind = alarm.alarm().as_str_name();
            format!("memberID:{} alarm:{kind} ", alarm.member_id)
        }));
        Ok(Response::new(pb::StatusResponse {
            header: Some(self.headers.at(image.revision())),
            version: API_VERSION.to_owned(),
            db_size: bytes,
            leader: leader.map_or(0, |leader| leader.id.0),
            raft_index: status.committed,
            raft_term: status.term,
            raft_applied_index: status.applied,
            errors: faults,
            db_size_in_use: in_use,
            is_learner: status.role == Role::Learner,
            storage_version: API_VERSION.to_owned(),
            db_size_quota: i64::try_from(quota.bytes()).unwrap_or(i64::MAX),
            downgrade_info: Some(downgrade::info(image.meta())),
        }))
    }

    /// An alarm that this member raised by itself (no space, damaged state) also ends by itself, so
    /// clearing it does nothing. One that a client raised stays until it is cleared.
    async fn alarm(
        &self,
        request: Request<pb::AlarmRequest>,
    ) -> Result<Response<pb::AlarmResponse>, Status> {
        let caller = caller_of(&request);
        let patience = Patience::of(request.metadata(), &self.limits);
        let request = request.into_inner();
        // To look is for every user.
        if request.action() != AlarmAction::Get && self.store.image().auth().is_enabled() {
            self.access.check_root(&caller, patience).await?;
        }
        let asked = |alarm: &pb::AlarmMember| {
            [AlarmType::None, alarm.alarm()].contains(&request.alarm())
                && [0, alarm.member_id].contains(&request.member_id)
        };
        let alarms = match request.action() {
            AlarmAction::Get => self.alarms().into_iter().filter(asked).collect(),
            AlarmAction::Activate | AlarmAction::Deactivate => {
                Vec::from_iter(self.change_alarm(request, &caller, patience).await?)
            }
        };
        let header = Some(self.headers.at(self.store.image().revision()));
        Ok(Response::new(pb::AlarmResponse { header, alarms }))
    }

    /// Nothing fragments that a stop could mend: done at once.
    async fn defragment(
        &self,
        _: Request<pb::DefragmentRequest>,
    ) -> Result<Response<pb::DefragmentResponse>, Status> {
        let header = Some(self.headers.at(self.store.image().revision()));
        Ok(Response::new(pb::DefragmentResponse { header }))
    }

    async fn hash(
        &self,
        _: Request<pb::HashRequest>,
    ) -> Result<Response<pb::HashResponse>, Status> {
        let image = self.store.image();
        let header = Some(self.headers.at(image.revision()));
        let hash = offload::hash(&image, image.revision());
        Ok(Response::new(pb::HashResponse { header, hash }))
    }

    async fn hash_kv(
        &self,
        request: Request<pb::HashKvRequest>,
    ) -> Result<Response<pb::HashKvResponse>, Status> {
        let image = self.store.image();
        let revision = match request.into_inner().revision {
            0 => image.revision(),
            asked if asked > image.revision() => return Err(errors::future_revision()),
            asked if asked < image.compact_revision() => return Err(errors::compacted()),
            asked => asked,
        };
        Ok(Response::new(pb::HashKvResponse {
            header: Some(self.headers.at(image.revision())),
            hash: offload::hash(&image, revision),
            compact_revision: image.compact_revision(),
            hash_revision: revision,
        }))
    }

    async fn snapshot(
        &self,
        request: Request<pb::SnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        let turn = self.snapshots.clone().try_acquire_owned();
        let turn = turn.map_err(|_| errors::too_many_requests())?;
        let archive = self.store.archive().await;
        // It may be newer than what the guard judged by, and holds the users and the key of all tokens.
        let image = self.store.image();
        let may = image.auth().check_root(&caller_of(&request));
        may.map_err(auth_error)?;
        let answers = Pieces {
            header: self.headers.at(archive.revision()),
            left: archive.bytes(),
            pieces: archive.pieces(SNAPSHOT_STALL),
            store: self.store.clone(),
            shutdown: self.shutdown.clone(),
            _turn: turn,
        };
        let answers = stream::unfold(Some(answers), async |answers| {
            let mut answers = answers?;
            match answers.next().await.transpose()? {
                Ok(answer) => Some((Ok(answer), Some(answers))),
                Err(status) => Some((Err(status), None)),
            }
        });
        Ok(Response::new(answers.boxed()))
    }

    async fn move_leader(
        &self,
        request: Request<pb::MoveLeaderRequest>,
    ) -> Result<Response<pb::MoveLeaderResponse>, Status> {
        let target = NodeId(request.into_inner().target_id);
        self.store
            .transfer_leadership(Some(target))
            .await
            .map_err(|error| match error {
                MembershipError::NotLeader { .. } => errors::not_leader(),
                MembershipError::Refused(_) | MembershipError::AlreadyFormed(_) => {
                    errors::bad_leader_transferee()
                }
                MembershipError::TimedOut(_) => errors::timeout(),
                MembershipError::Stopped => errors::stopped(),
            })?;
        let header = Some(self.headers.at(self.store.image().revision()));
        Ok(Response::new(pb::MoveLeaderResponse { header }))
    }

    async fn downgrade(
        &self,
        request: Request<pb::DowngradeRequest>,
    ) -> Result<Response<pb::DowngradeResponse>, Status> {
        let patience = Patience::of(request.metadata(), &self.limits);
        let caller = caller_of(&request);
        let image = self.reads.linearizable(patience).await?;
        let planned = downgrade::plan(image.meta(), request.get_ref())?;
        lockout::check_downgrade(image.auth(), request.get_ref())?;
        if let Some(command) = planned {
            self.writes.submit(&caller, command, patience).await?;
        }
        let header = Some(self.headers.at(image.revision()));
        let version = image.cluster_version().to_string();
        Ok(Response::new(pb::DowngradeResponse { header, version }))
    }
}
