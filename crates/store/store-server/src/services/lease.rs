//! etcd's Lease service.
//!
//! Grants and revocations become commands, keep-alives are batched, and leases are read from a
//! linearizable image. Expiry is driven by [`crate::lease`].

mod renewals;

use futures_util::FutureExt;
use futures_util::stream::{self, BoxStream, Fuse, StreamExt};
use lifecycle::Shutdown;
use store_api::errors;
use store_api::etcdserverpb as pb;
use store_api::etcdserverpb::lease_server::Lease;
use store_mvcc::{Caller, Command, CommandError, GrantOp, Image};
use tonic::{Request, Response, Status, Streaming};

use self::renewals::{Renewal, Renewals};
use crate::auth::guard::caller_of;
use crate::limits::Limits;
use crate::read::Reader;
use crate::request::deadline::LeaderDeadline;
use crate::request::header::HeaderBuilder;
use crate::request::response::{CommandResponse, auth_error, command_error, unexpected_response};
use crate::write::Writer;

/// The most keep-alives of one stream that are renewed and acknowledged together. A stream gets one
/// batch into each round, and a client sends each lease's keep-alive three times per TTL. At twenty
/// or more rounds per TTL, one stream keeps over 200,000 leases alive.
const KEEP_ALIVE_BATCH_MAX: usize = 32 * 1024;

/// The TTL that etcd reports for a lease that does not exist.
const EXPIRED_TTL: i64 = -1;

/// In a call's extensions: the caller may renew only the leases that it may revoke, and inspect only
/// those whose keys it may read. etcd allows both to every user.
#[derive(Debug, Clone, Copy)]
pub struct OwnLeasesOnly;

#[derive(Clone)]
pub(crate) struct LeaseService {
    writer: Writer,
    reader: Reader,
    renewals: Renewals,
    headers: HeaderBuilder,
    limits: Limits,
    shutdown: Shutdown,
}

impl LeaseService {
    pub(crate) fn new(
        writer: Writer,
        reader: Reader,
        headers: HeaderBuilder,
        limits: Limits,
        shutdown: Shutdown,
    ) -> Self {
        Self {
            renewals: Renewals::new(writer.clone(), limits.clone()),
            writer,
            reader,
            headers,
            limits,
            shutdown,
        }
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
        let (request, caller, leader_deadline) = self.split_request(request);
        let command = Command::Grant(GrantOp {
            id: request.id,
            ttl: request.ttl,
            age_ms: 0,
        });
        let outcome = self
            .writer
            .submit(&caller, command, leader_deadline)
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
        let (request, caller, leader_deadline) = self.split_request(request);
        let command = Command::Revoke { lease: request.id };
        let outcome = self
            .writer
            .submit(&caller, command, leader_deadline)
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
        let session = KeepAliveStream {
            caller: caller_of(&request),
            is_confined: request.extensions().get::<OwnLeasesOnly>().is_some(),
            reader: self.reader.clone(),
            requests: request.into_inner().fuse(),
            renewals: self.renewals.clone(),
            headers: self.headers.clone(),
            shutdown: self.shutdown.clone(),
            ready: None,
        };
        // The next batch is read only when the previous responses were taken, so a client that does
        // not read blocks only its own stream.
        let responses = stream::unfold(Some(session), async |session| {
            let mut session = session?;
            match session.next_response().await {
                Ok(Some(response)) => Some((Ok(response), Some(session))),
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
        let (_, _, leader_deadline) = self.split_request(request);
        let image = self.reader.linearizable(leader_deadline).await?;
        check_no_import(&image)?;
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
    caller: Caller,
    /// See [`OwnLeasesOnly`].
    is_confined: bool,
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

    async fn renew(&self, ids: Vec<i64>) -> Result<RenewedBatch, Status> {
        // The user may have been deleted since the stream started.
        let authorized = self.reader.local().auth().check_user(&self.caller);
        authorized.map_err(auth_error)?;
        if self.is_confined {
            let image = self.reader.local();
            let check =
                |&lease: &i64| image.check_command(&self.caller, &Command::Revoke { lease });
            ids.iter().try_for_each(check).map_err(auth_error)?;
        }
        let renewal = self.renewals.keep_alive(&ids).await?;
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
