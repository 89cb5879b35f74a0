//! etcd's Lock service, built on [`super::wait_queue`].

use store_api::v3lockpb as pb;
use store_api::v3lockpb::lock_server::Lock;
use tonic::{Request, Response, Status};

use crate::auth::guard::caller_of;
use crate::services::wait_queue::{WaitQueues, WaitRequest};

#[derive(Clone)]
pub(crate) struct LockService {
    queues: WaitQueues,
}

impl LockService {
    pub(crate) fn new(queues: WaitQueues) -> Self {
        Self { queues }
    }
}

impl Lock for LockService {
    async fn lock(
        &self,
        request: Request<pb::LockRequest>,
    ) -> Result<Response<pb::LockResponse>, Status> {
        let leader_deadline = self.queues.leader_deadline(&request);
        let caller = caller_of(&request);
        let pb::LockRequest { name, lease } = request.into_inner();
        let wait_request = WaitRequest {
            name,
            lease,
            value: None,
        };
        let acquiring = self.queues.acquire(&caller, wait_request, leader_deadline);
        let (entry, header) = acquiring.await?;
        Ok(Response::new(pb::LockResponse {
            header: Some(header),
            key: entry.key,
        }))
    }

    async fn unlock(
        &self,
        request: Request<pb::UnlockRequest>,
    ) -> Result<Response<pb::UnlockResponse>, Status> {
        let caller = caller_of(&request);
        let key = request.into_inner().key;
        let (_, header) = self.queues.release(&caller, &key, None).await?;
        Ok(Response::new(pb::UnlockResponse {
            header: Some(header),
        }))
    }
}
