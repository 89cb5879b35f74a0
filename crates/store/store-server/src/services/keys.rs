//! `keyspb.Keys`: the history of applications' keys, and checked changes to them.

mod commit;
mod history;
mod preview;
mod search;
mod usage;

use std::sync::Arc;

use rpc::MessageLimits;
use store_api::keyspb::key_changes_server::{KeyChanges, KeyChangesServer};
use store_api::keyspb::keys_server::{Keys, KeysServer};
use store_api::keyspb::previews_server::{Previews, PreviewsServer};
use store_api::verdict::Proposed;
use store_api::{errors, keyspb as pb};
use store_mvcc::{Caller, Command, Image, KeysOp, TxnOp};
use store_raft::PROPOSAL_BYTES_MAX;
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status};

use crate::auth::guard::caller_of;
use crate::document::check::DocumentCheck;
use crate::limits::{KEY_PREVIEWS_MAX, Limits};
use crate::read::Reader;
use crate::request::deadline::LeaderDeadline;
use crate::request::held;
use crate::request::response::auth_error;
use crate::request::write_id::write_id_of;
use crate::watch::hub::WatchHub;
use crate::write::{Submission, TxnLimit, Writer};

#[derive(Clone)]
pub(crate) struct KeysService {
    pub(crate) writer: Writer,
    pub(crate) reader: Reader,
    pub(crate) hub: Arc<WatchHub>,
    pub(crate) limits: Limits,
    pub(crate) documents: DocumentCheck,
    pub(crate) scans: Arc<Semaphore>,
}

impl KeysService {
    pub(crate) fn into_server(self) -> KeysServer<Self> {
        KeysServer::new(self).with_limits(MessageLimits {
            request: PROPOSAL_BYTES_MAX,
            ..MessageLimits::default()
        })
    }

    /// Previews get their own permits, because a commit needs one of `scans`.
    pub(crate) fn into_preview_server(self) -> PreviewsServer<Self> {
        let scans = Arc::new(Semaphore::new(KEY_PREVIEWS_MAX));
        PreviewsServer::new(Self { scans, ..self }).with_limits(MessageLimits {
            request: PROPOSAL_BYTES_MAX,
            ..MessageLimits::default()
        })
    }

    pub(crate) fn into_changes_server(self) -> KeyChangesServer<Self> {
        KeyChangesServer::new(self).with_limits(MessageLimits {
            request: PROPOSAL_BYTES_MAX,
            ..MessageLimits::default()
        })
    }

    /// Commits the writes, and returns their revision.
    async fn write(
        &self,
        request: Request<pb::CommitRequest>,
        message: Option<Arc<str>>,
    ) -> Result<i64, Status> {
        let (caller, deadline) = (
            caller_of(&request),
            LeaderDeadline::of(request.metadata(), &self.limits),
        );
        let (id, call) = (
            write_id_of(request.metadata())?,
            request.extensions().clone(),
        );
        let (write_bytes_max, force) = (self.limits.request_bytes, request.get_ref().force);
        let prepared = self.read(request, move |image, caller, request| {
            commit::prepare(image, caller, request, write_bytes_max)
        });
        let (txn, mut expected) = prepared.await.map_err(|status| match &id {
            // This call only asks about an earlier attempt.
            Some(id) if id.cancels => Proposed::Unknown.mark(status),
            _ => Proposed::No.mark(status),
        })?;
        expected.message = message;
        let mut write = Submission::new(&caller, Command::Txn(txn), deadline);
        (write.proposal.id, write.proposal.keys) = (id, Some(Box::new(KeysOp::Expect(expected))));
        write.call = Some(&call);
        if !force {
            self.documents.run(&write.proposal, deadline).await?;
        }
        let revision = self
            .writer
            .submit_limited(&mut write, TxnLimit::Internal)
            .await?
            .revision;
        Ok(revision)
    }

    /// Runs `read` on a linearizable image, and on a blocking thread.
    async fn read<Q: Send + 'static, R: Send + 'static>(
        &self,
        request: Request<Q>,
        read: impl FnOnce(&Image, &Caller, &Q) -> Result<R, Status> + Send + 'static,
    ) -> Result<R, Status> {
        let (caller, deadline) = (
            caller_of(&request),
            LeaderDeadline::of(request.metadata(), &self.limits),
        );
        let image = self.reader.linearizable(deadline).await?;
        image.auth().check_user(&caller).map_err(auth_error)?;
        let permit = Arc::clone(&self.scans).acquire_owned().await;
        let task = host::spawn_blocking(move || {
            let _permit = permit;
            read(&image, &caller, request.get_ref())
        });
        task.await
            .map_err(|error| Status::internal(format!("skein: the read failed: {error}")))?
    }
}

impl Previews for KeysService {
    async fn check(
        &self,
        request: Request<pb::CommitRequest>,
    ) -> Result<Response<pb::CheckResponse>, Status> {
        let (writer, write_bytes_max) = (self.writer.clone(), self.limits.request_bytes);
        let guard = Arc::clone(&self.documents.guard);
        let checked = self.read(request, move |image, caller, request| {
            preview::check(&writer, &guard, image, caller, request, write_bytes_max)
        });
        checked.await.map(Response::new)
    }

    async fn describe(
        &self,
        request: Request<pb::DescribeRequest>,
    ) -> Result<Response<pb::DescribeResponse>, Status> {
        // It scans no keys, so it does not wait behind the checks.
        let deadline = LeaderDeadline::of(request.metadata(), &self.limits);
        let image = self.reader.linearizable(deadline).await?;
        let (caller, prefix) = (caller_of(&request), &request.get_ref().prefix);
        preview::describe(&self.documents.guard, &image, &caller, prefix).map(Response::new)
    }
}

impl KeyChanges for KeysService {
    async fn history(
        &self,
        request: Request<pb::HistoryRequest>,
    ) -> Result<Response<pb::AnnotatedHistory>, Status> {
        let response = self.read(request, history::list_annotated).await?;
        Ok(held::read(response.messages.len(), response))
    }

    async fn plan_restore(
        &self,
        request: Request<pb::PlanRestoreRequest>,
    ) -> Result<Response<pb::PartialRestore>, Status> {
        let response = self.read(request, history::plan_partial_restore).await?;
        let writes = response.plan.as_ref().map_or(0, |plan| plan.current.len());
        Ok(held::read(writes + response.missing.len(), response))
    }

    async fn commit(
        &self,
        request: Request<pb::AnnotatedCommit>,
    ) -> Result<Response<pb::AnnotatedCommitResponse>, Status> {
        let (metadata, call, pb::AnnotatedCommit { commit, message }) = request.into_parts();
        if message.len() > KeysOp::MESSAGE_BYTES_MAX {
            return Err(Proposed::No.mark(Status::invalid_argument(format!(
                "skein: the message has {} bytes; shorten it to {}",
                message.len(),
                KeysOp::MESSAGE_BYTES_MAX
            ))));
        }
        let commit = commit.unwrap_or_default();
        let keys = Vec::from_iter(commit.writes.iter().map(|it| it.key.clone()));
        let message = (!message.is_empty()).then(|| message.into());
        let request = Request::from_parts(metadata, call, commit);
        let revision = self.write(request, message).await?;
        let image = self.writer.local_image();
        let unrecorded = (keys.iter()).filter(|key| image.key_history().scope_of(key).is_none());
        Ok(Response::new(pb::AnnotatedCommitResponse {
            revision,
            keys_without_history: unrecorded.count() as u64,
        }))
    }
}

impl Keys for KeysService {
    async fn history(
        &self,
        request: Request<pb::HistoryRequest>,
    ) -> Result<Response<pb::HistoryResponse>, Status> {
        let (response, _) = self.read(request, history::list).await?;
        Ok(held::read(response.changes.len(), response))
    }

    async fn plan_restore(
        &self,
        request: Request<pb::PlanRestoreRequest>,
    ) -> Result<Response<pb::PlanRestoreResponse>, Status> {
        let response = self.read(request, history::plan_restore).await?;
        Ok(held::read(response.current.len(), response))
    }

    async fn commit(
        &self,
        request: Request<pb::CommitRequest>,
    ) -> Result<Response<pb::CommitResponse>, Status> {
        let revision = self.write(request, None).await?;
        Ok(Response::new(pb::CommitResponse { revision }))
    }

    async fn erase(
        &self,
        request: Request<pb::EraseRequest>,
    ) -> Result<Response<pb::EraseResponse>, Status> {
        let (caller, deadline) = (
            caller_of(&request),
            LeaderDeadline::of(request.metadata(), &self.limits),
        );
        let pb::EraseRequest { key, dry_run, .. } = request.get_ref().clone();
        let plan = self
            .read(request, history::plan_erasure)
            .await
            .map_err(|status| Proposed::No.mark(status))?;
        if let (false, Some(newest), Some(oldest)) =
            (dry_run, plan.revisions.first(), plan.revisions.last())
        {
            // The compaction is first, so that a value that is shown as erased cannot be read.
            let revision = plan.compact_revision;
            if revision > 0
                && let Err(status) = self
                    .writer
                    .submit(&caller, Command::Compact { revision }, deadline)
                    .await
                && status.message() != errors::compacted().message()
            {
                return Err(status);
            }
            let mut write = Submission::new(&caller, Command::Txn(TxnOp::default()), deadline);
            write.proposal.keys = Some(Box::new(KeysOp::Erase {
                key,
                revisions: *oldest..=*newest,
            }));
            self.writer
                .submit_limited(&mut write, TxnLimit::Internal)
                .await?;
        }
        Ok(Response::new(plan))
    }

    async fn search(
        &self,
        request: Request<pb::SearchRequest>,
    ) -> Result<Response<pb::SearchResponse>, Status> {
        self.read(request, search::search).await.map(Response::new)
    }

    async fn usage(
        &self,
        request: Request<pb::UsageRequest>,
    ) -> Result<Response<pb::UsageResponse>, Status> {
        let watches = self.hub.watched_ranges().await;
        let usage = self
            .read(request, move |image, caller, _| {
                Ok(usage::usage(image, caller, watches))
            })
            .await?;
        let status = self.writer.status().borrow().clone();
        let server = status
            .member(status.id)
            .map(|it| it.name.clone())
            .unwrap_or_default();
        Ok(Response::new(pb::UsageResponse {
            server,
            watchers: self.hub.open_watchers() as u64,
            quota_bytes: self.limits.quota_bytes,
            ..usage
        }))
    }
}
