//! A store client that classifies each outcome as ok, failed or unknown, and records revisions and
//! acknowledged writes in a ledger shared by all workloads. It adds no retries to those of
//! the client.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use store_api::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse,
    RequestOp, ResponseHeader, ResponseOp, TxnRequest, TxnResponse, request_op, response_op,
};
use store_client::{Client, ClientError};

use crate::checker::revisions::ObservedRevision;
use crate::checker::watch::AcknowledgedWrite;
use crate::clock::Clock;
use crate::edn::evidence;
use crate::history::Completion;

/// The prefix of all keys that workloads write, except config.
pub(crate) const ROOT: &str = "jepsen/";

/// A key and its new value; `None` for a delete.
pub(crate) type Change = (Vec<u8>, Option<Vec<u8>>);

/// The acknowledged calls of all clients.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    /// Every key-value call, with the revision in its response.
    pub(crate) revisions: Vec<ObservedRevision>,
    /// Every change below [`ROOT`].
    pub(crate) writes: Vec<AcknowledgedWrite>,
}

/// A client that records its calls in the ledger. Clones share connections.
#[derive(Clone)]
pub(crate) struct RecordingClient {
    client: Client,
    clock: Clock,
    ledger: Arc<Mutex<Ledger>>,
}

impl Ledger {
    /// Writes the ledger into the run's directory.
    pub(crate) fn write(&self, dir: &Path) -> anyhow::Result<()> {
        evidence::write(&dir.join("revisions.edn"), &self.revisions)
            .and_then(|()| evidence::write(&dir.join("writes.edn"), &self.writes))
            .context("cannot write the ledger")
    }
}

impl RecordingClient {
    pub(crate) fn new(client: Client, clock: Clock, ledger: Arc<Mutex<Ledger>>) -> Self {
        Self {
            client,
            clock,
            ledger,
        }
    }

    /// The underlying client, for calls that are not recorded.
    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    /// Classifies a result, timestamped now.
    pub(crate) fn completion<T>(&self, result: Result<T, ClientError>) -> Completion<T> {
        let at = self.clock.now();
        match result {
            Ok(output) => Completion::Ok { at, output },
            Err(ClientError::OutcomeUnknown { .. }) => Completion::Unknown,
            Err(_) => Completion::Fail { at },
        }
    }

    /// Reads a key or a range, linearizably.
    pub(crate) async fn range(&self, request: RangeRequest) -> Completion<RangeResponse> {
        let invoked = self.clock.now();
        let end = self.completion(self.client.range(request).await);
        self.record(invoked, &end, |response| (&response.header, Vec::new()));
        end
    }

    /// Writes a key. The response includes the previous value.
    pub(crate) async fn put(&self, request: PutRequest) -> Completion<PutResponse> {
        let invoked = self.clock.now();
        let change = written(&request);
        let request = PutRequest {
            prev_kv: true,
            ..request
        };
        let end = self.completion(self.client.put(request).await);
        self.record(invoked, &end, |response| (&response.header, vec![change]));
        end
    }

    /// Deletes a key. The response includes the previous value.
    pub(crate) async fn delete(&self, key: Bytes) -> Completion<DeleteRangeResponse> {
        let invoked = self.clock.now();
        let request = DeleteRangeRequest {
            key,
            prev_kv: true,
            ..DeleteRangeRequest::default()
        };
        let end = self.completion(self.client.delete_range(request).await);
        self.record(invoked, &end, |response| {
            (&response.header, deleted(response))
        });
        end
    }

    /// Runs a transaction. Deletes in it need `prev_kv`.
    pub(crate) async fn txn(&self, request: TxnRequest) -> Completion<TxnResponse> {
        let invoked = self.clock.now();
        let end = self.completion(self.client.txn(request.clone()).await);
        self.record(invoked, &end, |response| {
            let branch = match response.succeeded {
                true => &request.success,
                false => &request.failure,
            };
            let operations = branch.iter().zip(&response.responses);
            let changes = operations.flat_map(|(op, result)| changes(op, result));
            (&response.header, changes.collect())
        });
        end
    }

    fn record<'a, T>(
        &self,
        invoked: Duration,
        end: &'a Completion<T>,
        read: impl FnOnce(&'a T) -> (&'a Option<ResponseHeader>, Vec<Change>),
    ) {
        let Completion::Ok { at, output } = end else {
            return;
        };
        let (header, changes) = read(output);
        let revision = header.as_ref().map_or(0, |header| header.revision);
        let mut ledger = lock(&self.ledger);
        ledger.revisions.push(ObservedRevision {
            invoked,
            ended: *at,
            revision,
            wrote: !changes.is_empty(),
        });
        if changes
            .iter()
            .any(|(key, _)| key.starts_with(ROOT.as_bytes()))
        {
            ledger.writes.push(AcknowledgedWrite { revision, changes });
        }
    }
}

pub(crate) fn lock<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock()
}

fn written(request: &PutRequest) -> Change {
    (request.key.to_vec(), Some(request.value.to_vec()))
}

fn deleted(response: &DeleteRangeResponse) -> Vec<Change> {
    let rows = response.prev_kvs.iter();
    rows.map(|row| (row.key.to_vec(), None)).collect()
}

/// What one operation of a transaction changed.
fn changes(op: &RequestOp, result: &ResponseOp) -> Vec<Change> {
    match (&op.request, &result.response) {
        (Some(request_op::Request::RequestPut(put)), _) => vec![written(put)],
        (_, Some(response_op::Response::ResponseDeleteRange(response))) => deleted(response),
        _ => Vec::new(),
    }
}
