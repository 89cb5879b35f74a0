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

use crate::checker::revisions::Stamped;
use crate::checker::watch::Acknowledged;
use crate::clock::Clock;
use crate::edn::evidence;
use crate::history::End;

/// All that the workloads write is below it, except config.
pub(crate) const ROOT: &str = "jepsen/";

/// A key, and its new value if it was not deleted.
pub(crate) type Change = (Vec<u8>, Option<Vec<u8>>);

/// What was acknowledged, by all clients together.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    /// Every call on keys, with the revision that its answer named.
    pub(crate) stamped: Vec<Stamped>,
    /// Every change below [`ROOT`].
    pub(crate) writes: Vec<Acknowledged>,
}

/// A client whose calls go into the ledger. A clone shares its connections.
#[derive(Clone)]
pub(crate) struct Store {
    client: Client,
    clock: Clock,
    ledger: Arc<Mutex<Ledger>>,
}

impl Ledger {
    /// Writes it into the folder of a run, for the checkers that look at all clients together.
    pub(crate) fn write(&self, folder: &Path) -> anyhow::Result<()> {
        evidence::write(&folder.join("revisions.edn"), &self.stamped)
            .and_then(|()| evidence::write(&folder.join("writes.edn"), &self.writes))
            .context("cannot write what the answers told of revisions")
    }
}

impl<O> End<O> {
    /// The same end, with another answer.
    pub(crate) fn map<T>(self, change: impl FnOnce(O) -> T) -> End<T> {
        match self {
            Self::Done { at, output } => End::Done {
                at,
                output: change(output),
            },
            Self::Refused { at } => End::Refused { at },
            Self::Unknown => End::Unknown,
        }
    }
}

impl Store {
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
    pub(crate) fn end<T>(&self, result: Result<T, ClientError>) -> End<T> {
        let at = self.clock.now();
        match result {
            Ok(output) => End::Done { at, output },
            Err(ClientError::OutcomeUnknown { .. }) => End::Unknown,
            Err(_) => End::Refused { at },
        }
    }

    /// Reads a key or a range, linearizably.
    pub(crate) async fn range(&self, request: RangeRequest) -> End<RangeResponse> {
        let invoked = self.clock.now();
        let end = self.end(self.client.range(request).await);
        self.note(invoked, &end, |answer| (&answer.header, Vec::new()));
        end
    }

    /// Writes a key; the answer has what was there before.
    pub(crate) async fn put(&self, request: PutRequest) -> End<PutResponse> {
        let invoked = self.clock.now();
        let change = written(&request);
        let request = PutRequest {
            prev_kv: true,
            ..request
        };
        let end = self.end(self.client.put(request).await);
        self.note(invoked, &end, |answer| (&answer.header, vec![change]));
        end
    }

    /// Deletes a key; the answer has what was there before.
    pub(crate) async fn delete(&self, key: Bytes) -> End<DeleteRangeResponse> {
        let invoked = self.clock.now();
        let request = DeleteRangeRequest {
            key,
            prev_kv: true,
            ..DeleteRangeRequest::default()
        };
        let end = self.end(self.client.delete_range(request).await);
        self.note(invoked, &end, |answer| (&answer.header, deleted(answer)));
        end
    }

    /// Runs a transaction. Deletes in it need `prev_kv`.
    pub(crate) async fn txn(&self, request: TxnRequest) -> End<TxnResponse> {
        let invoked = self.clock.now();
        let end = self.end(self.client.txn(request.clone()).await);
        self.note(invoked, &end, |answer| {
            let branch = match answer.succeeded {
                true => &request.success,
                false => &request.failure,
            };
            let operations = branch.iter().zip(&answer.responses);
            let changes = operations.flat_map(|(asked, told)| changes(asked, told));
            (&answer.header, changes.collect())
        });
        end
    }

    fn note<'a, T>(
        &self,
        invoked: Duration,
        end: &'a End<T>,
        read: impl FnOnce(&'a T) -> (&'a Option<ResponseHeader>, Vec<Change>),
    ) {
        let End::Done { at, output } = end else {
            return;
        };
        let (header, changes) = read(output);
        let revision = header.as_ref().map_or(0, |header| header.revision);
        let mut ledger = lock(&self.ledger);
        ledger.stamped.push(Stamped {
            invoked,
            ended: *at,
            revision,
            wrote: !changes.is_empty(),
        });
        if changes
            .iter()
            .any(|(key, _)| key.starts_with(ROOT.as_bytes()))
        {
            ledger.writes.push(Acknowledged { revision, changes });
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

fn deleted(answer: &DeleteRangeResponse) -> Vec<Change> {
    let rows = answer.prev_kvs.iter();
    rows.map(|row| (row.key.to_vec(), None)).collect()
}

/// What one operation of a transaction changed.
fn changes(asked: &RequestOp, told: &ResponseOp) -> Vec<Change> {
    match (&asked.request, &told.response) {
        (Some(request_op::Request::RequestPut(put)), _) => vec![written(put)],
        (_, Some(response_op::Response::ResponseDeleteRange(answer))) => deleted(answer),
        _ => Vec::new(),
    }
}
