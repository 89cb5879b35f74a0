//! The parts of a compare-and-set transaction, and retries for requests that are safe to repeat.

use std::time::Duration;

use bytes::Bytes;
use store_api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use store_api::etcdserverpb::request_op::Request;
use store_api::etcdserverpb::response_op::Response;
use store_api::etcdserverpb::{Compare, PutRequest, RangeRequest, RequestOp, TxnResponse};
use store_api::mvccpb::KeyValue;
use store_client::ClientError;

/// Enough for a leader change, because a server holds each attempt until it has a leader.
const ATTEMPTS_MAX: usize = 4;
const RETRY_PAUSE: Duration = Duration::from_millis(300);

/// Compares the `mod_revision` of `key`, which is 0 if it does not exist.
pub(crate) fn has_revision(key: &Bytes, revision: i64) -> Compare {
    Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        key: key.clone(),
        range_end: Bytes::new(),
        target_union: Some(TargetUnion::ModRevision(revision)),
    }
}

pub(crate) fn get(key: &Bytes) -> RequestOp {
    let range = RangeRequest {
        key: key.clone(),
        ..Default::default()
    };
    RequestOp {
        request: Some(Request::RequestRange(range)),
    }
}

pub(crate) fn put(put: PutRequest) -> RequestOp {
    RequestOp {
        request: Some(Request::RequestPut(put)),
    }
}

/// The result of each [`get`] in a transaction.
pub(crate) fn found(response: TxnResponse) -> impl Iterator<Item = Option<KeyValue>> {
    response.responses.into_iter().map(|op| match op.response {
        Some(Response::ResponseRange(mut range)) => range.kvs.pop(),
        _ => None,
    })
}

/// Repeats `call` while it gets no response. Even if it fails, an earlier attempt may have been
/// applied.
pub(crate) async fn retry<T, F>(call: impl Fn() -> F) -> Result<T, ClientError>
where
    F: Future<Output = Result<T, ClientError>>,
{
    for _ in 1..ATTEMPTS_MAX {
        match call().await {
            Err(ClientError::Unavailable { .. } | ClientError::OutcomeUnknown { .. }) => {
                tokio::time::sleep(RETRY_PAUSE).await;
            }
            result => return result,
        }
    }
    call().await
}
