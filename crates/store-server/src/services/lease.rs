//! etcd's Lease service.
//!
//! Owns the shell: requests to commands, streams of keep-alives in pieces, and the reading of a
//! lease from a linearizable image. Lease time itself is the log's; see `ticking`.

pub(crate) mod renewals;

use futures_util::FutureExt;
use futures_util::stream::{self, BoxStream, Fuse, StreamExt};
use lifecycle::Shutdown;
use store_api::errors;
use store_api::etcdserverpb as pb;
use store_api::etcdserverpb::lease_server::Lease;
use store_mvcc::{Caller, Command, GrantOp};
use tonic::{Request, Response, Status, Streaming};

pub(crate) use crate::lease::clock::LeaseTime;

use self::renewals::{Kept, Renewals};
use crate::auth::guard::caller_of;
use crate::limits::Limits;
use crate::read::Reads;
use crate::request::deadline::Patience;
use crate::request::header::Headers;
use crate::request::response::{Answer, auth_error, misfit};
use crate::write::Writes;

/// The most keep-alives of one stream that are renewed, and then answered, together. A stream
/// gets one piece into each round, and a client sends each lease's keep-alive three times per TTL: at
/// twenty rounds or more per TTL, this keeps over 200,000 leases alive.
const PIECE: usize = 32 * 1024;

/// What etcd answers as the time to live of a lease that does not exist.
const GONE: i64 = -1;

#[derive(Clone)]
pub(crate) struct LeaseService {
    writes: Writes,
    reads: Reads,
    renewals: Renewals,
    headers: Headers,
    limits: Limits,
    shutdown: Shutdown,
}

impl LeaseService {
    pub(crate) fn new(
        writes: Writes,
        reads: Reads,
        headers: Headers,
        limits: Limits,
        shutdown: Shutdown,
    ) -> Self {
        Self {
            renewals: Renewals::new(writes.clone(), limits.clone()),
            writes,
            reads,
            headers,
            limits,
            shutdown,
        }
    }

    /// A request's message, who asks, and how long it looks for a leader.
    fn open<T>(&self, request: Request<T>) -> (T, Caller, Patience) {
        let patience = Patience::of(request.metadata(), &self.limits);
        let caller = caller_of(&request);
        (request.into_inner(), caller, patience)
    }
}

impl Lease for LeaseService {
    type LeaseKeepAliveStream = BoxStream<'static, Result<pb::LeaseKeepAliveResponse, Status>>;

    async fn lease_grant(
        &self,
        request: Request<pb::LeaseGrantRequest>,
    ) -> Result<Response<pb::LeaseGrantResponse>, Status> {
        let (request, caller, patience) = self.open(request);
        let command = Command::Grant(GrantOp {
            id: request.id,
            ttl: request.ttl,
            age_ms: 0,
        });
        let written = self.writes.submit(&caller, command, patience).await?;
        let Answer::Grant(answer) = written.answer else {
            return Err(misfit());
        };
        Ok(Response::new(pb::LeaseGrantResponse {
            header: Some(self.headers.at(written.revision)),
            ..answer
        }))
    }

    async fn lease_revoke(
        &self,
        request: Request<pb::LeaseRevokeRequest>,
    ) -> Result<Response<pb::LeaseRevokeResponse>, Status> {
        let (request, caller, patience) = self.open(request);
        let command = Command::Revoke { lease: request.id };
        let written = self.writes.submit(&caller, command, patience).await?;
        let Answer::Revoke(_) = written.answer else {
            return Err(misfit());
        };
        Ok(Response::new(pb::LeaseRevokeResponse {
            header: Some(self.headers.at(written.revision)),
        }))
    }

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<pb::LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        let session = Session {
            caller: caller_of(&request),
            reads: self.reads.clone(),
            requests: request.into_inner().fuse(),
            renewals: self.renewals.clone(),
            headers: self.headers.clone(),
            shutdown: self.shutdown.clone(),
            ready: None,
        };
        // The next piece is read when the last one was taken, so a client that does not read
        // stops its own stream and nothing else.
        let answers = stream::unfold(Some(session), async |session| {
            let mut session = session?;
            match session.next_answer().await {
                Ok(Some(answer)) => Some((Ok(answer), Some(session))),
                Ok(None) => None,
                Err(status) => Some((Err(status), None)),
            }
        });
        Ok(Response::new(answers.boxed()))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<pb::LeaseTimeToLiveRequest>,
    ) -> Result<Response<pb::LeaseTimeToLiveResponse>, Status> {
        let (request, caller, patience) = self.open(request);
        let image = self.reads.linearizable(patience).await?;
        let mut answer = pb::LeaseTimeToLiveResponse {
            header: Some(self.headers.at(image.revision())),
            id: request.id,
            ttl: GONE,
            ..Default::default()
        };
        if let Some(lease) = image.lease(request.id) {
            let left = lease.remaining_ms(image.meta().lease_clock_ms) / 1_000;
            // A lease is granted from its arrival on, which the clock has not reached yet.
            answer.ttl = i64::try_from(left).unwrap_or(i64::MAX).min(lease.ttl);
            answer.granted_ttl = lease.ttl;
            if request.keys {
                let may = image.check_lease_read(&caller, request.id);
                may.map_err(auth_error)?;
                answer.keys = image.lease_keys(request.id).cloned().collect();
            }
        }
        Ok(Response::new(answer))
    }

    async fn lease_leases(
        &self,
        request: Request<pb::LeaseLeasesRequest>,
    ) -> Result<Response<pb::LeaseLeasesResponse>, Status> {
        let (_, _, patience) = self.open(request);
        let image = self.reads.linearizable(patience).await?;
        let leases = image.leases().map(|lease| pb::LeaseStatus { id: lease.id });
        Ok(Response::new(pb::LeaseLeasesResponse {
            header: Some(self.headers.at(image.revision())),
            leases: leases.collect(),
        }))
    }
}

/// One stream of keep-alives.
struct Session {
    caller: Caller,
    reads: Reads,
    requests: Fuse<Streaming<pb::LeaseKeepAliveRequest>>,
    renewals: Renewals,
    headers: Headers,
    shutdown: Shutdown,
    /// The last piece, while some of its responses were not taken yet.
    ready: Option<Renewed>,
}

/// A piece whose responses are made one at a time, so that an unread one takes little memory.
struct Renewed {
    ids: Vec<i64>,
    kept: Kept,
    header: pb::ResponseHeader,
    sent: usize,
}

impl Session {
    /// The next answer; `None` when the client asks for no more.
    async fn next_answer(&mut self) -> Result<Option<pb::LeaseKeepAliveResponse>, Status> {
        let mut piece = match self.ready.take() {
            Some(piece) => piece,
            None => match self.next_piece().await? {
                Some(ids) => self.renew(ids).await?,
                None => return Ok(None),
            },
        };
        let response = pb::LeaseKeepAliveResponse {
            header: Some(piece.header),
            id: piece.ids[piece.sent],
            ttl: piece.kept.ttls()[piece.sent],
        };
        piece.sent += 1;
        self.ready = (piece.sent < piece.ids.len()).then_some(piece);
        Ok(Some(response))
    }

    /// Waits for a keep-alive, and takes those with it that have arrived too.
    async fn next_piece(&mut self) -> Result<Option<Vec<i64>>, Status> {
        let first = tokio::select! {
            first = self.requests.next() => first,
            () = self.shutdown.requested() => return Err(errors::stopped()),
        };
        let Some(first) = first else {
            return Ok(None);
        };
        let mut ids = vec![first?.id];
        while ids.len() < PIECE
            && let Some(Some(request)) = self.requests.next().now_or_never()
        {
            ids.push(request?.id);
        }
        Ok(Some(ids))
    }

    async fn renew(&self, ids: Vec<i64>) -> Result<Renewed, Status> {
        // The stream may outlive its user.
        let may = self.reads.here().auth().check_user(&self.caller);
        may.map_err(auth_error)?;
        let kept = self.renewals.keep_alive(&ids).await?;
        Ok(Renewed {
            header: self.headers.at(kept.revision()),
            ids,
            kept,
            sent: 0,
        })
    }
}
