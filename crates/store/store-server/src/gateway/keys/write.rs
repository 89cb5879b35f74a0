//! PUT and DELETE, each as one transaction.
//!
//! The transaction is submitted even if its condition is known to fail. So permissions are checked
//! first, and a repeated write id finds the outcome of its first attempt.

use bytes::Bytes;
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use model::{RESERVED_PREFIX, SERVICE_KEYS_PREFIX};
use rpc::InProcess;
use store_api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use store_api::etcdserverpb::request_op::Request as Op;
use store_api::verdict::CHECK_DOCUMENTS_KEY;
use store_api::{errors, etcdserverpb as pb, write_id};
use store_mvcc::Caller;
use tonic::body::Body;
use tonic::client::Grpc;
use tonic::metadata::MetadataMap;
use tonic::{Request, Status};
use tonic_prost::ProstCodec;

use super::error::{Refusal, refuse};
use super::read::KeyReader;
use super::request::{Condition, WriteAction, is_forced};
use super::slashes;
use super::tag::{self, Tags};
use crate::gateway::body;
use crate::request::deadline::LeaderDeadline;
use crate::request::response::unexpected_response;

const TXN_PATH: PathAndQuery = PathAndQuery::from_static("/etcdserverpb.KV/Txn");
/// The `mod_revision` of no key, not even a missing one.
const NO_REVISION: i64 = -1;

/// A write that has not been submitted.
pub(super) struct Write {
    txn: pb::TxnRequest,
    /// The value that a read will return afterwards, if that is certain.
    stored: Option<Bytes>,
}

/// Reads the value, and turns the condition into a compare.
pub(super) async fn prepare(
    keys: &KeyReader,
    head: &Parts,
    caller: &Caller,
    body: Body,
    key: Bytes,
    action: WriteAction,
) -> Result<Write, Status> {
    let value = body::read_all(&head.headers, body).await?;
    if value.len() > keys.limits.request_bytes {
        return Err(errors::request_too_large());
    }
    let deadline = LeaderDeadline::of_headers(&head.headers, &keys.limits);
    // A write with an id may be a repetition, which must get the first response.
    let is_literal = is_forced(&head.headers) || head.headers.contains_key(write_id::ID_KEY);
    let check_slashes = |image: &_| slashes::check(image, caller, &key);
    if !is_literal && keys.authorizer.store().check_image(check_slashes).is_err() {
        // This server may lag.
        keys.reader.read(deadline, check_slashes).await??;
    }
    let mut txn = txn(key.clone(), &action, value.clone());
    let expected = match &action.condition {
        None => None,
        Some(Condition::Missing) => Some((CompareResult::Equal, 0)),
        Some(Condition::Matches(Tags::Any)) => Some((CompareResult::Greater, 0)),
        Some(Condition::Matches(tags)) => {
            let image = keys.reader.linearizable(deadline).await?;
            let kv = image.get(&key);
            let revision = match tags.matches(&tag::of_key(kv)) {
                true => kv.map_or(0, |kv| kv.mod_revision),
                false => NO_REVISION,
            };
            Some((CompareResult::Equal, revision))
        }
    };
    // Admission may rewrite Skein's own keys.
    let is_verbatim = key.starts_with(SERVICE_KEYS_PREFIX.as_bytes())
        || !key.starts_with(RESERVED_PREFIX.as_bytes());
    txn.compare
        .extend(expected.map(|(result, revision)| pb::Compare {
            result: result.into(),
            target: CompareTarget::Mod.into(),
            target_union: Some(TargetUnion::ModRevision(revision)),
            key,
            ..pb::Compare::default()
        }));
    let stored = (is_verbatim && !action.deletes).then_some(value);
    Ok(Write { txn, stored })
}

/// The transaction without its condition.
pub(super) fn txn(key: Bytes, action: &WriteAction, value: Bytes) -> pb::TxnRequest {
    let request = Some(match action.deletes {
        true => Op::RequestDeleteRange(pb::DeleteRangeRequest {
            key,
            ..Default::default()
        }),
        false => Op::RequestPut(pb::PutRequest {
            key,
            value,
            ..Default::default()
        }),
    });
    pb::TxnRequest {
        success: vec![pb::RequestOp { request }],
        ..Default::default()
    }
}

impl Write {
    pub(super) async fn submit(
        self,
        services: InProcess,
        head: Parts,
    ) -> Result<Response<Body>, Status> {
        let mut metadata = HeaderMap::new();
        for name in [write_id::ID_KEY, rpc::TIMEOUT_HEADER] {
            if let Some(value) = head.headers.get(name) {
                metadata.insert(name, value.clone());
            }
        }
        if !is_forced(&head.headers) {
            metadata.insert(CHECK_DOCUMENTS_KEY, HeaderValue::from_static("true"));
        }
        let metadata = MetadataMap::from_headers(metadata);
        let request = Request::from_parts(metadata, head.extensions, self.txn);
        let codec = ProstCodec::<pb::TxnRequest, pb::TxnResponse>::default();
        let result = Grpc::new(services).unary(request, TXN_PATH, codec).await?;
        let result = result.into_inner();
        if !result.succeeded {
            return Err(refuse(Refusal::Condition));
        }
        let revision = result.header.ok_or_else(unexpected_response)?.revision;
        let mut response = Response::new(Body::empty());
        *response.status_mut() = StatusCode::NO_CONTENT;
        if let Some(value) = self.stored {
            let tag = tag::of_value(revision, &value);
            response.headers_mut().insert(header::ETAG, tag);
        }
        Ok(response)
    }
}
