//! A put with a condition or a TTL.

use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use store_api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use store_api::etcdserverpb::request_op::Request;
use store_api::etcdserverpb::{Compare, LeaseGrantRequest, PutRequest, RequestOp, TxnRequest};

use crate::client::Client;
use crate::error::ClientError;

/// A write of one key. Awaiting it gives its revision, or `None` if its condition does not hold.
/// The errors are those of [`Client::write_once`].
#[derive(Debug)]
#[must_use = "await it to write the key"]
pub struct PutBuilder {
    client: Client,
    put: PutRequest,
    revision: Option<i64>,
    ttl: Option<Duration>,
}

impl PutBuilder {
    pub(super) fn new(client: &Client, key: &[u8], value: &[u8]) -> Self {
        Self {
            client: client.clone(),
            put: PutRequest {
                key: Bytes::copy_from_slice(key),
                value: Bytes::copy_from_slice(value),
                ..PutRequest::default()
            },
            revision: None,
            ttl: None,
        }
    }

    /// Writes only if the key was last changed at this revision. For a missing key, that is 0.
    pub fn if_revision(mut self, revision: i64) -> Self {
        self.revision = Some(revision);
        self
    }

    /// Writes only if the key does not exist.
    pub fn if_absent(self) -> Self {
        self.if_revision(0)
    }

    /// Deletes the key after this time, unless it is written again. It is rounded up to whole
    /// seconds, and to the store's minimum.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = Some(ttl);
        self
    }

    async fn write(self) -> Result<Option<i64>, ClientError> {
        let (client, mut put) = (self.client, self.put);
        if let Some(ttl) = self.ttl {
            let ttl = i64::try_from(ttl.as_millis().div_ceil(1000)).unwrap_or(i64::MAX);
            let request = LeaseGrantRequest { ttl, id: 0 };
            put.lease = Box::pin(client.lease_grant(request)).await?.id;
        }
        let lease = put.lease;
        let condition = self.revision.map(|revision| Compare {
            key: put.key.clone(),
            result: CompareResult::Equal.into(),
            target: CompareTarget::Mod.into(),
            target_union: Some(TargetUnion::ModRevision(revision)),
            ..Compare::default()
        });
        let request = TxnRequest {
            compare: Vec::from_iter(condition),
            success: vec![RequestOp {
                request: Some(Request::RequestPut(put)),
            }],
            failure: Vec::new(),
        };
        let written = Box::pin(client.txn(request)).await.map(|response| {
            let revision = response.header.map_or(0, |it| it.revision);
            response.succeeded.then_some(revision)
        });
        let is_refused = match &written {
            Ok(revision) => revision.is_none(),
            // The key may have been written, or the store would not respond to a revocation either.
            Err(ClientError::OutcomeUnknown { .. } | ClientError::Unavailable { .. }) => false,
            Err(_) => true,
        };
        if is_refused && lease != 0 {
            // If this fails, the lease expires.
            let _ = Box::pin(client.lease_revoke(lease)).await;
        }
        written
    }
}

impl IntoFuture for PutBuilder {
    type Output = Result<Option<i64>, ClientError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.write())
    }
}
