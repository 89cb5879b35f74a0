//! The calls that these tests make, as one user on one node.

use std::fmt::Debug;

use bytes::Bytes;
use model::KEY_POLICY_PREFIX;
use serde_json::{Value, json};
use store_api::etcdserverpb::kv_client::KvClient;
use store_api::etcdserverpb::lease_client::LeaseClient;
use store_api::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, PutRequest,
};
use store_api::keyspb::content::State;
use store_api::keyspb::key_changes_client::KeyChangesClient;
use store_api::keyspb::keys_client::KeysClient;
use store_api::keyspb::plan_restore_request::Target;
use store_api::keyspb::previews_client::PreviewsClient;
use store_api::keyspb::{
    AnnotatedCommit, AnnotatedCommitResponse, AnnotatedHistory, CheckResponse, CommitRequest,
    EraseRequest, HistoryRequest, HistoryResponse, PartialRestore, PlanRestoreRequest,
    PlanRestoreResponse, Selection, UsageRequest, UsageResponse, Write,
};
use store_client::prefix_end;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use crate::auth::with_token;
use crate::harness::{Node, delete, put};

pub(super) struct Session {
    channel: Channel,
    token: Option<String>,
}

impl Session {
    pub(super) fn anonymous(node: &Node) -> Self {
        Self {
            channel: node.channel(),
            token: None,
        }
    }

    pub(super) fn new(node: &Node, token: &str) -> Self {
        Self {
            channel: node.channel(),
            token: Some(token.to_owned()),
        }
    }

    pub(super) async fn set_policy(&self, policy: Value) {
        self.put(&policy_key(), &policy.to_string()).await;
    }

    pub(super) async fn keep(&self, prefix: &str, versions: u32) {
        self.set_policy(json!({ "prefix": prefix, "history": { "versions": versions } }))
            .await;
    }

    pub(super) async fn put(&self, key: &str, value: &str) -> i64 {
        let response = self.kv().put(self.request(put(key, value))).await;
        response.unwrap().into_inner().header.unwrap().revision
    }

    /// Writes what a lock does: an empty value with a lease.
    pub(super) async fn lock(&self, key: &str) {
        let grant = self.request(LeaseGrantRequest { id: 0, ttl: 600 });
        let granted = LeaseClient::new(self.channel.clone())
            .lease_grant(grant)
            .await;
        let request = PutRequest {
            lease: granted.unwrap().into_inner().id,
            ..put(key, "")
        };
        self.kv().put(self.request(request)).await.unwrap();
    }

    pub(super) async fn delete_prefix(&self, prefix: &str) -> i64 {
        let request = DeleteRangeRequest {
            range_end: prefix_end(prefix.as_bytes()),
            ..delete(prefix)
        };
        let response = self.kv().delete_range(self.request(request)).await;
        response.unwrap().into_inner().header.unwrap().revision
    }

    /// Compacts past every write so far, so that only a policy can have kept earlier values.
    pub(super) async fn compact(&self) -> i64 {
        let revision = self.put("compacted", "").await;
        let request = CompactionRequest {
            revision,
            physical: true,
        };
        self.kv().compact(self.request(request)).await.unwrap();
        revision
    }

    pub(super) async fn history(&self, key: &str) -> Result<HistoryResponse, Status> {
        let request = HistoryRequest {
            selection: Some(select(key)),
            ..Default::default()
        };
        Ok(self
            .keys()
            .history(self.request(request))
            .await?
            .into_inner())
    }

    /// Every value that a key's history reveals, newest first.
    pub(super) async fn values(&self, key: &str) -> Vec<Bytes> {
        let changes = self.history(key).await.unwrap().changes;
        let contents = changes
            .into_iter()
            .flat_map(|it| [it.after, it.before])
            .flatten();
        let shown = contents.filter(|it| it.state() == State::Value || !it.value.is_empty());
        let mut values: Vec<_> = shown.map(|it| it.value).collect();
        values.dedup();
        values
    }

    pub(super) async fn plan(
        &self,
        key: &str,
        target: Target,
    ) -> Result<PlanRestoreResponse, Status> {
        let request = PlanRestoreRequest {
            selection: Some(select(key)),
            target: Some(target),
        };
        Ok(self
            .keys()
            .plan_restore(self.request(request))
            .await?
            .into_inner())
    }

    pub(super) async fn commit(&self, request: CommitRequest) -> Result<i64, Status> {
        Ok(self
            .keys()
            .commit(self.request(request))
            .await?
            .into_inner()
            .revision)
    }

    pub(super) async fn preview(&self, request: CommitRequest) -> Result<CheckResponse, Status> {
        let mut previews = PreviewsClient::new(self.channel.clone());
        Ok(previews.check(self.request(request)).await?.into_inner())
    }

    pub(super) async fn restore(&self, key: &str, target: Target) -> Result<i64, Status> {
        let plan = self.plan(key, target).await?;
        self.commit(plan.commit.unwrap()).await
    }

    pub(super) async fn plan_partly(
        &self,
        key: &str,
        target: Target,
    ) -> Result<PartialRestore, Status> {
        let request = self.request(PlanRestoreRequest {
            selection: Some(select(key)),
            target: Some(target),
        });
        Ok(self.changes().plan_restore(request).await?.into_inner())
    }

    pub(super) async fn annotated_history(&self, key: &str) -> Result<AnnotatedHistory, Status> {
        let request = self.request(HistoryRequest {
            selection: Some(select(key)),
            ..Default::default()
        });
        Ok(self.changes().history(request).await?.into_inner())
    }

    /// Creates `keys` in one commit with a message.
    pub(super) async fn create(
        &self,
        keys: &[&str],
        message: &str,
    ) -> Result<AnnotatedCommitResponse, Status> {
        let write = |key: &&str| Write {
            key: (*key).to_owned().into(),
            value: Some("1".into()),
            mod_revision: 0,
        };
        let request = self.request(AnnotatedCommit {
            commit: Some(CommitRequest {
                writes: keys.iter().map(write).collect(),
                ..Default::default()
            }),
            message: message.to_owned(),
        });
        Ok(self.changes().commit(request).await?.into_inner())
    }

    pub(super) async fn erase(&self, request: EraseRequest) -> Result<Vec<i64>, Status> {
        Ok(self
            .keys()
            .erase(self.request(request))
            .await?
            .into_inner()
            .revisions)
    }

    pub(super) async fn usage(&self) -> UsageResponse {
        self.keys()
            .usage(self.request(UsageRequest {}))
            .await
            .unwrap()
            .into_inner()
    }

    fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel.clone())
    }

    fn changes(&self) -> KeyChangesClient<Channel> {
        KeyChangesClient::new(self.channel.clone())
    }

    fn keys(&self) -> KeysClient<Channel> {
        KeysClient::new(self.channel.clone())
    }

    fn request<T>(&self, message: T) -> Request<T> {
        match &self.token {
            Some(token) => with_token(token, message),
            None => Request::new(message),
        }
    }
}

pub(super) fn policy_key() -> String {
    format!("{KEY_POLICY_PREFIX}shop")
}

#[track_caller]
pub(super) fn assert_fails<T: Debug>(result: Result<T, Status>, code: Code, part: &str) {
    let status = result.unwrap_err();
    assert!(
        status.code() == code && status.message().contains(part),
        "{status}"
    );
}

/// A key that is empty or ends in `/` is a prefix.
fn select(key: &str) -> Selection {
    Selection {
        key: key.to_owned().into(),
        prefix: key.is_empty() || key.ends_with('/'),
    }
}
