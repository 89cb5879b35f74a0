//! etcd's Maintenance service: status, alarms, hashes, snapshots, leadership transfer and
//! downgrade.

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
use crate::auth::authorizer::Authorizer;
use crate::auth::guard::caller_of;
use crate::corruption;
use crate::limits::{Limits, SNAPSHOT_IDLE_TIMEOUT, SNAPSHOTS_MAX};
use crate::membership::downgrade;
use crate::read::Reader;
use crate::request::deadline::LeaderDeadline;
use crate::request::header::HeaderBuilder;
use crate::request::offload;
use crate::request::require_leader::has_leader;
use crate::request::response::auth_error;
use crate::write::Writer;

/// The etcd API version that Skein implements. Clients select features by it.
pub(crate) const API_VERSION: &str = "3.7.0";

#[derive(Clone)]
pub(crate) struct MaintenanceService {
    store: Store,
    writer: Writer,
    reader: Reader,
    authorizer: Authorizer,
    headers: HeaderBuilder,
    limits: Limits,
    snapshot_permits: Arc<Semaphore>,
    shutdown: Shutdown,
}

impl MaintenanceService {
    /// On `shutdown`, snapshot downloads in progress fail.
    pub(crate) fn new(
        writer: Writer,
        reader: Reader,
        authorizer: Authorizer,
        headers: HeaderBuilder,
        limits: Limits,
        shutdown: Shutdown,
    ) -> Self {
        Self {
            store: authorizer.store().clone(),
            writer,
            reader,
            authorizer,
            headers,
            limits,
            snapshot_permits: Arc::new(Semaphore::new(SNAPSHOTS_MAX)),
            shutdown,
        }
    }
}

impl MaintenanceService {
    /// The alarms that operators raised, and those that this member raises itself.
    fn alarms(&self) -> Vec<pb::AlarmMember> {
        let full = self.writer.quota().is_full().then(|| pb::AlarmMember {
            member_id: self.store.id().0,
            alarm: AlarmType::Nospace.into(),
        });
        let mut all: Vec<_> = alarms::active(&self.store.image()).collect();
        for local in corruption::alarm(&self.store).into_iter().chain(full) {
            if !all.contains(&local) {
                all.push(local);
            }
        }
        all
    }

    /// Raises or clears an alarm. Returns it, or `None` if there was nothing to do.
    async fn change_alarm(
        &self,
        request: pb::AlarmRequest,
        caller: &Caller,
        leader_deadline: LeaderDeadline,
    ) -> Result<Option<pb::AlarmMember>, Status> {
        if request.alarm() == AlarmType::None {
            return Ok(None);
        }
        let alarm = pb::AlarmMember {
            member_id: request.member_id,
            alarm: request.alarm,
        };
        let image = self.reader.linearizable(leader_deadline).await?;
        let command = match request.action() {
            AlarmAction::Activate => Some(alarms::activate(alarm)),
            _ => alarms::deactivate(&image, alarm),
        };
        let Some(command) = command else {
            return Ok(None);
        };
        self.writer.submit(caller, command, leader_deadline).await?;
        Ok(Some(alarm))
    }
}

/// Streams a snapshot to one client.
struct SnapshotSender {
    header: pb::ResponseHeader,
    remaining_bytes: u64,
    chunks: BoxStream<'static, Bytes>,
    store: Store,
    shutdown: Shutdown,
    _permit: OwnedSemaphorePermit,
}

impl SnapshotSender {
    /// The next chunk. The stream ends without an error only after the last byte, because clients
    /// treat a clean end as a complete snapshot.
    async fn next(&mut self) -> Result<Option<pb::SnapshotResponse>, Status> {
        let chunk = tokio::select! {
            biased;
            () = self.shutdown.requested() => return Err(errors::stopped()),
            chunk = self.chunks.next() => chunk,
        };
        // Corrupt state must not end up in a backup.
        corruption::check(&self.store)?;
        let blob = match chunk {
            Some(blob) => blob,
            None if self.remaining_bytes == 0 => return Ok(None),
            None => {
                let stall = SNAPSHOT_IDLE_TIMEOUT.as_secs();
                return Err(Status::aborted(format!(
                    "skein: the client read nothing of the snapshot for {stall} s; save it \
                     again"
                )));
            }
        };
        self.remaining_bytes = self.remaining_bytes.saturating_sub(blob.len() as u64);
        Ok(Some(pb::SnapshotResponse {
            header: Some(self.header),
            remaining_bytes: self.remaining_bytes,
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
        let mut problems: Vec<String> = status.fatal.iter().cloned().collect();
        problems.extend(status.write_stall().map(|stall| format!("skein: {stall}")));
        let leader = status.leader.as_ref().filter(|_| has_leader(&status));
        if leader.is_none() {
            problems.push(errors::no_leader().message().to_owned());
        }
        problems
            .extend(corruption::state_error(&self.store).map(|error| format!("skein: {error}")));
        let quota = self.writer.quota();
        // The format in which etcd lists its alarms here.
        problems.extend(self.alarms().iter().map(|alarm| {
            let kind = alarm.alarm().as_str_name();
            format!("memberID:{} alarm:{kind} ", alarm.member_id)
        }));
        Ok(Response::new(pb::StatusResponse {
            header: Some(self.headers.at(image.revision())),
            version: API_VERSION.to_owned(),
            // `etcdctl endpoint status` divides by the size, which in etcd is never 0.
            db_size: bytes.max(1),
            leader: leader.map_or(0, |leader| leader.id.0),
            raft_index: status.committed,
            raft_term: status.term,
            raft_applied_index: status.applied,
            errors: problems,
            db_size_in_use: in_use.max(1),
            is_learner: status.role == Role::Learner,
            storage_version: API_VERSION.to_owned(),
            db_size_quota: i64::try_from(quota.bytes()).unwrap_or(i64::MAX),
            downgrade_info: Some(downgrade::info(image.meta())),
        }))
    }

    /// An alarm that this member raised itself (quota or corruption) also clears itself, so
    /// deactivating it does nothing. One that a client raised stays until it is deactivated.
    async fn alarm(
        &self,
        request: Request<pb::AlarmRequest>,
    ) -> Result<Response<pb::AlarmResponse>, Status> {
        let caller = caller_of(&request);
        let leader_deadline = LeaderDeadline::of(request.metadata(), &self.limits);
        let request = request.into_inner();
        // Any user may list the alarms.
        if request.action() != AlarmAction::Get && self.store.image().auth().is_enabled() {
            self.authorizer.check_root(&caller, leader_deadline).await?;
        }
        let matches_request = |alarm: &pb::AlarmMember| {
            [AlarmType::None, alarm.alarm()].contains(&request.alarm())
                && [0, alarm.member_id].contains(&request.member_id)
        };
        let alarms = match request.action() {
            AlarmAction::Get => self.alarms().into_iter().filter(matches_request).collect(),
            AlarmAction::Activate | AlarmAction::Deactivate => {
                Vec::from_iter(self.change_alarm(request, &caller, leader_deadline).await?)
            }
        };
        let header = Some(self.headers.at(self.store.image().revision()));
        Ok(Response::new(pb::AlarmResponse { header, alarms }))
    }

    /// There is nothing to defragment, so this returns immediately.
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
            requested if requested > image.revision() => return Err(errors::future_revision()),
            requested if requested < image.compact_revision() => return Err(errors::compacted()),
            requested => requested,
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
        let permit = self.snapshot_permits.clone().try_acquire_owned();
        let permit = permit.map_err(|_| errors::too_many_requests())?;
        let archive = self.store.archive().await;
        // Authorize again: the snapshot may be newer than the image that the guard checked, and it
        // contains the users and the token key.
        let image = self.store.image();
        let authorized = image.auth().check_root(&caller_of(&request));
        authorized.map_err(auth_error)?;
        let sender = SnapshotSender {
            header: self.headers.at(archive.revision()),
            remaining_bytes: archive.bytes(),
            chunks: archive.chunks(SNAPSHOT_IDLE_TIMEOUT),
            store: self.store.clone(),
            shutdown: self.shutdown.clone(),
            _permit: permit,
        };
        let responses = stream::unfold(Some(sender), async |responses| {
            let mut sender = responses?;
            match sender.next().await.transpose()? {
                Ok(response) => Some((Ok(response), Some(sender))),
                Err(status) => Some((Err(status), None)),
            }
        });
        Ok(Response::new(responses.boxed()))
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
                MembershipError::Rejected(_) | MembershipError::AlreadyFormed(_) => {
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
        let leader_deadline = LeaderDeadline::of(request.metadata(), &self.limits);
        let caller = caller_of(&request);
        let image = self.reader.linearizable(leader_deadline).await?;
        let command = downgrade::plan(&image, request.get_ref())?;
        if request.get_ref().action() != pb::downgrade_request::DowngradeAction::Validate {
            self.writer
                .submit(&caller, command, leader_deadline)
                .await?;
        } else if image.auth().check_root(&caller).is_ok() {
            // The refusal names resources of any namespace.
            self.writer.check_admission(image.clone(), &command).await?;
        }
        let header = Some(self.headers.at(image.revision()));
        let version = image.cluster_version().to_string();
        Ok(Response::new(pb::DowngradeResponse { header, version }))
    }
}
