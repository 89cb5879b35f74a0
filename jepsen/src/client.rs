//! A client of the store that remembers what it was told.
//!
//! Owns the sorting of answers into done, refused and unknown, and the ledger: what all calls of all
//! workloads say of revisions. Never tries again.

use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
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

/// All that the workloads write is below it, except config.
pub(crate) const ROOT: &str = "jepsen/";

/// A key, and its new value if it was not deleted.
pub(crate) type Change = (Vec<u8>, Option<Vec<u8>>);

/// What was acknowledged, by all clients together.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    /// Every call on keys, with the revision that its answer named.
    pub(crate) revisions: Vec<ObservedRevision>,
    /// Every change below [`ROOT`].
    pub(crate) writes: Vec<AcknowledgedWrite>,
}

/// A client whose calls go into the ledger. A clone shares its connections.
#[derive(Clone)]
pub(crate) struct RecordingClient {
    client: Client,
    clock: Clock,
    ledger: Arc<Mutex<Ledger>>,
}

impl Ledger {
    /// Writes it into the folder of a run, for the checkers that look at all clients together.
    pub(crate) fn write(&self, dir: &Path) -> anyhow::Result<()> {
        evidence::write(&dir.join("revisions.edn"), &self.revisions)
            .and_then(|()| evidence::write(&dir.join("writes.edn"), &self.writes))
            .context("cannot write what the answers told of revisions")
    }
}

impl<O> Completion<O> {
    /// The same end, with another answer.
    pub(crate) fn map<T>(self, change: impl FnOnce(O) -> T) -> Completion<T> {
        match self {
            Self::Ok { at, output } => Completion::Ok {
                at,
                output: change(output),
            },
            Self::Fail { at } => Completion::Fail { at },
            Self::Unknown => Completion::Unknown,
        }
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

    /// For calls that are not about keys.
    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    /// What became of a call, as of now.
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

    /// Writes a key; the answer has what was there before.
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

    /// Deletes a key; the answer has what was there before.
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

/// What clients share, also after a panic elsewhere.
pub(crate) fn lock<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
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
