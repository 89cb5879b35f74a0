//! etcd's Lease service.
//!
//! Grants and revocations become commands, keep-alives are batched, and leases are read from a
//! linearizable image. Expiry is driven by [`crate::lease`].

mod renewals;

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::stream::{self, BoxStream, Fuse, StreamExt};
use lifecycle::Shutdown;
use store_api::errors;
use store_api::etcdserverpb as pb;
use store_api::etcdserverpb::lease_server::Lease;
use store_mvcc::{Caller, Command, CommandError, GrantOp, Image};
use store_raft::RaftStatus;
use tokio::sync::watch;
use tonic::{Request, Response, Status, Streaming};

use self::renewals::{Renewal, Renewals};
use crate::auth::guard::caller_of;
use crate::limits::Limits;
use crate::read::Reader;
use crate::request::deadline::LeaderDeadline;
use crate::request::header::HeaderBuilder;
use crate::request::require_leader::{self, has_leader};
use crate::request::response::{CommandResponse, auth_error, command_error, unexpected_response};
use crate::request::write_id::write_id_of;
use crate::write::Writer;

/// The most keep-alives of one stream that are renewed and acknowledged together. A stream gets one
/// batch into each round, and a client sends each lease's keep-alive three times per TTL. At twenty
/// or more rounds per TTL, one stream keeps over 200,000 leases alive.
const KEEP_ALIVE_BATCH_MAX: usize = 32 * 1024;

/// A waiting keep-alive fails after this many election timeouts without a leader, even if its client
/// does not require one. Such a client may not retry, so this leaves time for a second election.
const RENEWAL_ELECTIONS: u32 = 2;

/// The TTL that etcd reports for a lease that does not exist.
const EXPIRED_TTL: i64 = -1;

/// In a call's extensions: the caller may inspect only the leases whose keys it may read. etcd
/// reports a lease's TTL to every user.
#[derive(Debug, Clone, Copy)]
pub struct OwnLeasesOnly;

#[derive(Clone)]
pub(crate) struct LeaseService {
    writer: Writer,
    reader: Reader,
    renewals: Renewals,
    headers: HeaderBuilder,
    limits: Limits,
    election_timeout: Duration,
    shutdown: Shutdown,
}

impl LeaseService {
    pub(crate) fn new(
        writer: Writer,
        reader: Reader,
        headers: HeaderBuilder,
        limits: Limits,
        election_timeout: Duration,
        shutdown: Shutdown,
    ) -> Self {
        Self {
            renewals: Renewals::new(writer.clone(), limits.clone()),
            writer,
            reader,
            headers,
            limits,
            election_timeout,
            shutdown,
        }
    }

    /// Completes when a keep-alive stream that requires a leader must close. One election timeout
    /// outlasts an ordinary election, and leaves time to renew a short lease on another node.
    fn leader_loss(&self) -> impl Future<Output = ()> + Send + use<> {
        let status = self.writer.status();
        require_leader::lost(status, RaftStatus::is_progressing, self.election_timeout)
    }

    /// Splits a request into its message, caller and deadline.
    fn split_request<T>(&self, request: Request<T>) -> (T, Caller, LeaderDeadline) {
        let leader_deadline = LeaderDeadline::of(request.metadata(), &self.limits);
        let caller = caller_of(&request);
        (request.into_inner(), caller, leader_deadline)
    }
}

impl Lease for LeaseService {
    type LeaseKeepAliveStream = BoxStream<'static, Result<pb::LeaseKeepAliveResponse, Status>>;

    async fn lease_grant(
        &self,
        request: Request<pb::LeaseGrantRequest>,
    ) -> Result<Response<pb::LeaseGrantResponse>, Status> {
        let id = write_id_of(request.metadata())?;
        let (request, caller, leader_deadline) = self.split_request(request);
        let command = Command::Grant(GrantOp {
            id: request.id,
            ttl: request.ttl,
            age_ms: 0,
        });
        let outcome = self
            .writer
            .submit_change(&caller, command, None, id, leader_deadline)
            .await?;
        let CommandResponse::Grant(response) = outcome.response else {
            return Err(unexpected_response());
        };
        Ok(Response::new(pb::LeaseGrantResponse {
            header: Some(self.headers.at(outcome.revision)),
            ..response
        }))
    }

    async fn lease_revoke(
        &self,
        request: Request<pb::LeaseRevokeRequest>,
    ) -> Result<Response<pb::LeaseRevokeResponse>, Status> {
        let id = write_id_of(request.metadata())?;
        let (request, caller, leader_deadline) = self.split_request(request);
        let command = Command::Revoke { lease: request.id };
        let outcome = self
            .writer
            .submit_change(&caller, command, None, id, leader_deadline)
            .await?;
        let CommandResponse::Revoke(_) = outcome.response else {
            return Err(unexpected_response());
        };
        Ok(Response::new(pb::LeaseRevokeResponse {
            header: Some(self.headers.at(outcome.revision)),
        }))
    }

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<pb::LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        let leader_loss = Box::pin(self.leader_loss());
        let session = KeepAliveStream {
            requires_leader: require_leader::is_required(request.metadata().as_ref()),
            status: self.writer.status(),
            grace_period: self.election_timeout * RENEWAL_ELECTIONS,
            caller: caller_of(&request),
            limits: self.limits.clone(),
            reader: self.reader.clone(),
            requests: request.into_inner().fuse(),
            renewals: self.renewals.clone(),
            headers: self.headers.clone(),
            shutdown: self.shutdown.clone(),
            ready: None,
        };
        // The next batch is read only when the previous responses were taken, so a client that does
        // not read blocks only its own stream.
        let responses = stream::unfold(Some((session, leader_loss)), async |state| {
            let (mut session, mut leader_loss) = state?;
            let requires_leader = session.requires_leader;
            let response = tokio::select! {
                biased;
                response = session.next_response() => response,
                () = &mut leader_loss, if requires_leader => Err(errors::no_leader()),
            };
            match response {
                Ok(Some(response)) => Some((Ok(response), Some((session, leader_loss)))),
                Ok(None) => None,
                Err(status) => Some((Err(status), None)),
            }
        });
        Ok(Response::new(responses.boxed()))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<pb::LeaseTimeToLiveRequest>,
    ) -> Result<Response<pb::LeaseTimeToLiveResponse>, Status> {
        let is_confined = request.extensions().get::<OwnLeasesOnly>().is_some();
        let (request, caller, leader_deadline) = self.split_request(request);
        let image = self.reader.linearizable(leader_deadline).await?;
        if image.lease(request.id).is_none() {
            check_no_import(&image)?;
        }
        let mut response = pb::LeaseTimeToLiveResponse {
            header: Some(self.headers.at(image.revision())),
            id: request.id,
            ttl: EXPIRED_TTL,
            ..Default::default()
        };
        if let Some(lease) = image.lease(request.id) {
            let left = lease.remaining_ms(image.meta().lease_clock_ms) / 1_000;
            // A TTL counts from the arrival of the grant, which the lease clock may not have
            // reached yet.
            response.ttl = i64::try_from(left).unwrap_or(i64::MAX).min(lease.ttl);
            response.granted_ttl = lease.ttl;
            if request.keys || is_confined {
                let authorized = image.check_lease_read(&caller, request.id);
                authorized.map_err(auth_error)?;
            }
            if request.keys {
                response.keys = image.lease_keys(request.id).cloned().collect();
            }
        }
        Ok(Response::new(response))
    }

    async fn lease_leases(
        &self,
        request: Request<pb::LeaseLeasesRequest>,
    ) -> Result<Response<pb::LeaseLeasesResponse>, Status> {
        let (_, caller, leader_deadline) = self.split_request(request);
        let image = self.reader.linearizable(leader_deadline).await?;
        check_no_import(&image)?;
        // As in etcd, one unreadable key denies the whole list.
        for lease in image.leases() {
            let authorized = image.check_lease_read(&caller, lease.id);
            authorized.map_err(auth_error)?;
        }
        let leases = image.leases().map(|lease| pb::LeaseStatus { id: lease.id });
        Ok(Response::new(pb::LeaseLeasesResponse {
            header: Some(self.headers.at(image.revision())),
            leases: leases.collect(),
        }))
    }
}

/// Fails during an import, so that no client takes a lease for expired that is about to be added.
fn check_no_import(image: &Image) -> Result<(), Status> {
    match image.import() {
        Some(_) => Err(command_error(&CommandError::Importing)),
        None => Ok(()),
    }
}

/// One stream of keep-alives.
struct KeepAliveStream {
    requires_leader: bool,
    status: watch::Receiver<RaftStatus>,
    /// How long a keep-alive waits while there is no leader.
    grace_period: Duration,
    caller: Caller,
    limits: Limits,
    reader: Reader,
    requests: Fuse<Streaming<pb::LeaseKeepAliveRequest>>,
    renewals: Renewals,
    headers: HeaderBuilder,
    shutdown: Shutdown,
    /// The last batch, while some of its responses are unsent.
    ready: Option<RenewedBatch>,
}

/// A renewed batch. Its responses are built one at a time, so that an unread batch stays small.
struct RenewedBatch {
    ids: Vec<i64>,
    renewal: Renewal,
    header: pb::ResponseHeader,
    sent: usize,
}

impl KeepAliveStream {
    /// The next response; `None` when the client has closed its side.
    async fn next_response(&mut self) -> Result<Option<pb::LeaseKeepAliveResponse>, Status> {
        let mut batch = match self.ready.take() {
            Some(batch) => batch,
            None => match self.next_batch().await? {
                Some(ids) => self.renew(ids).await?,
                None => return Ok(None),
            },
        };
        let response = pb::LeaseKeepAliveResponse {
            header: Some(batch.header),
            id: batch.ids[batch.sent],
            ttl: batch.renewal.ttls()[batch.sent],
        };
        batch.sent += 1;
        self.ready = (batch.sent < batch.ids.len()).then_some(batch);
        Ok(Some(response))
    }

    /// Waits for a keep-alive, and batches it with those that have already arrived.
    async fn next_batch(&mut self) -> Result<Option<Vec<i64>>, Status> {
        let first = tokio::select! {
            first = self.requests.next() => first,
            () = self.shutdown.requested() => return Err(errors::stopped()),
        };
        let Some(first) = first else {
            return Ok(None);
        };
        let mut ids = vec![first?.id];
        while ids.len() < KEEP_ALIVE_BATCH_MAX
            && let Some(Some(request)) = self.requests.next().now_or_never()
        {
            ids.push(request?.id);
        }
        Ok(Some(ids))
    }

    /// Checks that the caller may still write every key of these leases, as for a revocation.
    async fn authorize(&self, ids: &[i64]) -> Result<(), Status> {
        let check = |image: &Image| {
            ids.iter().try_for_each(|&lease| {
                image.check_command(&self.caller, &Command::Revoke { lease })
            })
        };
        if check(&self.reader.local()).is_ok() {
            return Ok(());
        }
        // This node may lag behind a granted permission or a deleted key.
        let leader_deadline = LeaderDeadline::internal(&self.limits);
        let image = Box::pin(self.reader.linearizable(leader_deadline)).await?;
        check(&image).map_err(auth_error)
    }

    async fn renew(&self, ids: Vec<i64>) -> Result<RenewedBatch, Status> {
        self.authorize(&ids).await?;
        let leader_loss = require_leader::lost(self.status.clone(), has_leader, self.grace_period);
        let renewal = tokio::select! {
            biased;
            renewal = self.renewals.keep_alive(&ids) => renewal?,
            () = leader_loss => return Err(errors::no_leader()),
        };
        if renewal.ttls().contains(&0) {
            // The cut-over may also have followed the renewal.
            let image = self.reader.local();
            check_no_import(&image)?;
            if image
                .finished_import()
                .is_some_and(|it| it.revision > renewal.revision())
            {
                return Err(command_error(&CommandError::Importing));
            }
        }
        Ok(RenewedBatch {
            header: self.headers.at(renewal.revision()),
            ids,
            renewal,
            sent: 0,
        })
    }
}
