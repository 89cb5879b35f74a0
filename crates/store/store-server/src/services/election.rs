//! etcd's Election service, built on [`super::wait_queue`].

use futures_util::stream::{self, BoxStream, StreamExt};
use store_api::v3electionpb as pb;
use store_api::v3electionpb::election_server::Election;
use store_mvcc::{Caller, KeyRange, Op, PutOp, SharedKeyValue};
use store_raft::convert;
use tonic::{Request, Response, Status};

use crate::auth::guard::caller_of;
use crate::request::response::{auth_error, command_error};
use crate::services::wait_queue::{WaitQueues, WaitRequest, holder, queue_range};
use crate::watch::batch::WatchFilter;

#[derive(Clone)]
pub(crate) struct ElectionService {
    queues: WaitQueues,
}

impl ElectionService {
    pub(crate) fn new(queues: WaitQueues) -> Self {
        Self { queues }
    }
}

fn required_leader(leader: Option<pb::LeaderKey>) -> Result<pb::LeaderKey, Status> {
    leader.ok_or_else(|| Status::unknown("\"leader\" field must be provided"))
}

impl Election for ElectionService {
    type ObserveStream = BoxStream<'static, Result<pb::LeaderResponse, Status>>;

    async fn campaign(
        &self,
        request: Request<pb::CampaignRequest>,
    ) -> Result<Response<pb::CampaignResponse>, Status> {
        let leader_deadline = self.queues.leader_deadline(&request);
        let caller = caller_of(&request);
        let pb::CampaignRequest { name, lease, value } = request.into_inner();
        let wait_request = WaitRequest {
            name: name.clone(),
            lease,
            value: Some(value),
        };
        let acquiring = self.queues.acquire(&caller, wait_request, leader_deadline);
        let (entry, header) = acquiring.await?;
        let leader = pb::LeaderKey {
            name,
            key: entry.key,
            rev: entry.created,
            lease: entry.lease,
        };
        Ok(Response::new(pb::CampaignResponse {
            header: Some(header),
            leader: Some(leader),
        }))
    }

    async fn proclaim(
        &self,
        request: Request<pb::ProclaimRequest>,
    ) -> Result<Response<pb::ProclaimResponse>, Status> {
        let leader_deadline = self.queues.leader_deadline(&request);
        let caller = caller_of(&request);
        let pb::ProclaimRequest { leader, value } = request.into_inner();
        let leader = required_leader(leader)?;
        // Keep the key's current lease, because the request may not specify one.
        let put = PutOp {
            ignore_lease: true,
            ..PutOp::new(leader.key.clone(), value)
        };
        let (created, put) = (Some(leader.rev), Op::Put(put));
        let proclaiming =
            self.queues
                .apply_if_created(&caller, &leader.key, created, put, leader_deadline);
        match proclaiming.await? {
            (true, header) => Ok(Response::new(pb::ProclaimResponse {
                header: Some(header),
            })),
            (false, _) => Err(Status::unknown("election: not leader")),
        }
    }

    async fn leader(
        &self,
        request: Request<pb::LeaderRequest>,
    ) -> Result<Response<pb::LeaderResponse>, Status> {
        let leader_deadline = self.queues.leader_deadline(&request);
        let image = self.queues.reader.linearizable(leader_deadline).await?;
        let caller = caller_of(&request);
        let queue = queue_range(&request.into_inner().name);
        let authorized = image.auth().check_read(&caller, &queue);
        authorized.map_err(auth_error)?;
        let readable = image.check_readable(&queue);
        readable.map_err(|error| command_error(&error))?;
        let leader = holder(&image, &queue);
        let leader = leader.ok_or_else(|| Status::unknown("election: no leader"))?;
        Ok(Response::new(pb::LeaderResponse {
            header: Some(self.queues.headers.at(image.revision())),
            kv: Some(convert::kv_to_pb(leader)),
        }))
    }

    async fn observe(
        &self,
        request: Request<pb::LeaderRequest>,
    ) -> Result<Response<Self::ObserveStream>, Status> {
        let leader_deadline = self.queues.leader_deadline(&request);
        let caller = caller_of(&request);
        let queue = queue_range(&request.into_inner().name);
        self.queues
            .check_read(&caller, &queue, leader_deadline)
            .await?;
        let observer = Observer {
            queues: self.queues.clone(),
            caller,
            queue,
            last_sent: None,
        };
        let responses = stream::unfold(Some(observer), async |observer| {
            let mut observer = observer?;
            match observer.next_leader().await {
                Ok(leader) => Some((Ok(leader), Some(observer))),
                Err(status) => Some((Err(status), None)),
            }
        });
        Ok(Response::new(responses.boxed()))
    }

    async fn resign(
        &self,
        request: Request<pb::ResignRequest>,
    ) -> Result<Response<pb::ResignResponse>, Status> {
        let caller = caller_of(&request);
        let leader = required_leader(request.into_inner().leader)?;
        // Resigning after leadership was lost is not an error.
        let created = Some(leader.rev);
        let (_, header) = self.queues.release(&caller, &leader.key, created).await?;
        Ok(Response::new(pb::ResignResponse {
            header: Some(header),
        }))
    }
}

/// The state of an `Observe` stream. It always reads the newest state, so it can skip intermediate
/// values.
struct Observer {
    queues: WaitQueues,
    caller: Caller,
    queue: KeyRange,
    last_sent: Option<SharedKeyValue>,
}

impl Observer {
    async fn next_leader(&mut self) -> Result<pb::LeaderResponse, Status> {
        let filter = WatchFilter {
            range: self.queue.clone(),
            puts: true,
            deletes: true,
            prev_kv: false,
        };
        loop {
            let image = self.queues.hub.image();
            // The permission may have been revoked since the stream started.
            let authorized = image.auth().check_read(&self.caller, &self.queue);
            authorized.map_err(auth_error)?;
            let leader = holder(&image, &self.queue);
            if let Some(leader) = leader
                && self.last_sent.as_ref() != Some(leader)
            {
                self.last_sent = Some(leader.clone());
                return Ok(pb::LeaderResponse {
                    header: Some(self.queues.headers.at(image.revision())),
                    kv: Some(convert::kv_to_pb(leader)),
                });
            }
            self.queues
                .hub
                .wait_after(&filter, image.revision())
                .await?;
        }
    }
}
