//! The requests of an import, in batches that fit the store's limits.
//!
//! A batch is written only if its keys still have the revisions that were read. That makes it safe
//! to repeat after a lost response, and protects the changes of other clients.

use std::cell::Cell;

use cli_base::client::keys::{self, ForceFlag, Prediction};
use cli_base::error::{CommandError, ErrorKind};
use cli_base::output::escape;
use model::reason::Reason;
use store_api::errors;
use store_api::etcdserverpb::{PutRequest, TxnRequest, TxnResponse};
use store_api::keyspb::{CommitRequest, Write};
use store_api::mvccpb::KeyValue;
use store_client::{Client, ClientError};

use super::file::Entry;
use crate::kv::keys::request::{self, retry};

/// The default of `--max-txn-ops`. Batches shrink if the store has lower limits.
const BATCH_KEYS_MAX: usize = 128;
/// Keys and values of a batch with more than one key.
const BATCH_BYTES_MAX: usize = 512 << 10;
/// The limits of one preview.
const PREVIEW_KEYS_MAX: usize = 10_000;
const PREVIEW_BYTES_MAX: usize = 8 << 20;

/// An entry, and the state of its key in the store.
pub(super) struct Change {
    pub(super) entry: Entry,
    /// The key's `mod_revision`, or 0 if it does not exist.
    pub(super) revision: i64,
}

impl Change {
    /// The size of [`Self::put`] in protobuf, apart from the value's tag and length.
    fn bytes(&self) -> usize {
        let Entry { key, value, .. } = &self.entry;
        2 + key.len().max(1).ilog(128) as usize + key.len() + value.len()
    }

    fn put(&self) -> PutRequest {
        PutRequest {
            key: self.entry.key.clone(),
            value: self.entry.value.clone(),
            ..Default::default()
        }
    }

    /// A key with a lease would expire, so it differs even if it has the value.
    fn is_stored_as(&self, stored: Option<&KeyValue>) -> bool {
        stored.is_some_and(|kv| kv.value == self.entry.value && kv.lease == 0)
    }
}

pub(super) struct Writer<'a> {
    store: &'a Client,
    force: ForceFlag,
    batch_keys: Cell<usize>,
    /// How many keys were sent without a response, and so may have been written.
    unconfirmed: Cell<usize>,
}

impl<'a> Writer<'a> {
    pub(super) fn new(store: &'a Client, force: ForceFlag) -> Self {
        Self {
            store,
            force,
            batch_keys: Cell::new(BATCH_KEYS_MAX),
            unconfirmed: Cell::new(0),
        }
    }

    pub(super) fn unconfirmed(&self) -> usize {
        self.unconfirmed.get()
    }

    /// Returns the entries that differ from the store.
    pub(super) async fn compare(&self, entries: Vec<Entry>) -> Result<Vec<Change>, CommandError> {
        let all: Vec<_> = entries
            .into_iter()
            .map(|entry| Change { entry, revision: 0 })
            .collect();
        let (mut rest, mut changes) = (&all[..], Vec::new());
        while !rest.is_empty() {
            let sent = self.send(rest, read).await;
            let (batch, response) = sent.map_err(|error| self.check_failed(rest, error))?;
            for (change, stored) in batch.iter().zip(request::found(response)) {
                if !change.is_stored_as(stored.as_ref()) {
                    changes.push(Change {
                        entry: change.entry.clone(),
                        revision: stored.map_or(0, |kv| kv.mod_revision),
                    });
                }
            }
            rest = &rest[batch.len()..];
        }
        Ok(changes)
    }

    /// Has the store check sizes and write permissions, with requests that cannot change anything.
    pub(super) async fn check(&self, mut changes: &[Change]) -> Result<(), CommandError> {
        if let Some(largest) = changes.iter().max_by_key(|change| change.bytes()) {
            // No call returns the size limit, but it is checked before the missing key.
            let probe = PutRequest {
                value: vec![0; largest.bytes()].into(),
                ..Default::default()
            };
            let result = retry(|| self.store.put(probe.clone())).await;
            if result.is_err_and(|error| exceeds_limit(&error)) {
                let message = format!(
                    "the value of `{}` has {} bytes, which is too large for the servers' \
                     --max-request-bytes",
                    escape::line(&largest.entry.key),
                    largest.entry.value.len()
                );
                return Err(CommandError::new(ErrorKind::Refused, message));
            }
        }
        while !changes.is_empty() {
            let mut sent = self.send(changes, permission_check).await;
            if matches!(&sent, Err(error) if error.reason() == Some(Reason::KeyPolicy)) {
                sent = match self.send(changes, format_check).await {
                    // A value that fits only a put is checked when it is written.
                    Err(error) if exceeds_limit(&error) => {
                        Ok((&changes[..1], TxnResponse::default()))
                    }
                    sent => sent,
                };
            }
            let (batch, _) = sent.map_err(|error| self.check_failed(changes, error))?;
            changes = &changes[batch.len()..];
        }
        self.unconfirmed.set(0);
        Ok(())
    }

    /// Has the store check that the sorted `changes` keep the documents of Services readable. It sees
    /// as many at once as a preview holds, so a larger import can still be refused at a write.
    pub(super) async fn check_documents(&self, mut changes: &[Change]) -> Result<(), CommandError> {
        let (Some(first), Some(last), false) = (changes.first(), changes.last(), self.force.force)
        else {
            return Ok(());
        };
        let (first, last) = (&first.entry.key, &last.entry.key);
        let shared = first.iter().zip(last).take_while(|(a, b)| a == b).count();
        // The caller may be allowed to read only parts of that prefix.
        let described = keys::describe(self.store, &first[..shared]).await;
        if described.is_ok_and(|it| !it.has_service) {
            return Ok(());
        }
        while !changes.is_empty() {
            let part = first_part(changes, PREVIEW_KEYS_MAX, PREVIEW_BYTES_MAX);
            let write = |it: &Change| Write {
                key: it.entry.key.clone(),
                value: Some(it.entry.value.clone()),
                mod_revision: it.revision,
            };
            let request = CommitRequest {
                writes: part.iter().map(write).collect(),
                ..Default::default()
            };
            if let Prediction::Refused(error) = keys::predict(self.store, &request).await? {
                return Err(error);
            }
            changes = &changes[part.len()..];
        }
        Ok(())
    }

    fn check_failed(&self, changes: &[Change], error: ClientError) -> CommandError {
        let mut error = without_advice_to_read(error);
        if error.kind == ErrorKind::OutcomeUnknown {
            error.kind = ErrorKind::Unreachable;
        }
        if error
            .message
            .starts_with(errors::permission_denied().message())
        {
            let batch = self.batch(changes);
            let [first, last] = [0, batch.len() - 1].map(|it| escape::line(&batch[it].entry.key));
            error.message += &format!("; the import needs readwrite from `{first}` to `{last}`");
        }
        error
    }

    /// Writes the first batch of `changes`, which must not be empty, and returns its length.
    pub(super) async fn write(&self, changes: &[Change]) -> Result<usize, CommandError> {
        let sent = match self.send(changes, guarded_write).await {
            Err(error) if exceeds_limit(&error) => self.write_alone(&changes[..1]).await,
            sent => sent,
        };
        let (batch, response) = sent.map_err(without_advice_to_read)?;
        if !response.succeeded {
            // An attempt whose response was lost may have written the batch.
            let mut stored = request::found(response);
            if !batch
                .iter()
                .all(|it| it.is_stored_as(stored.next().flatten().as_ref()))
            {
                return Err(CommandError::failed(
                    "another client changed some of the keys during the import",
                ));
            }
        }
        self.unconfirmed.set(0);
        Ok(batch.len())
    }

    /// Does the work of [`guarded_write`] in two requests, for one value that is so close to the
    /// size limit that it fits a put but not a transaction.
    async fn write_alone<'c>(
        &self,
        one: &'c [Change],
    ) -> Result<(&'c [Change], TxnResponse), ClientError> {
        let guard = |one: &[Change]| TxnRequest {
            success: Vec::new(),
            ..guarded_write(one)
        };
        let (_, response) = self.send(one, guard).await?;
        if response.succeeded {
            self.track(1, self.force.put(self.store, one[0].put()))
                .await?;
        }
        Ok((one, response))
    }

    /// Sends a transaction for the first batch of `changes`, and returns that batch.
    async fn send<'c>(
        &self,
        changes: &'c [Change],
        txn: fn(&[Change]) -> TxnRequest,
    ) -> Result<(&'c [Change], TxnResponse), ClientError> {
        loop {
            let batch = self.batch(changes);
            let attempt = || self.track(batch.len(), self.force.txn(self.store, txn(batch)));
            match retry(attempt).await {
                Err(error) if exceeds_limit(&error) && batch.len() > 1 => {
                    self.batch_keys.set(batch.len() / 2);
                }
                result => return Ok((batch, result?)),
            }
        }
    }

    /// Counts `keys` as unconfirmed unless `call` gets a definite result.
    async fn track<T>(
        &self,
        keys: usize,
        call: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, ClientError> {
        let before = self.unconfirmed.replace(keys);
        let result = call.await;
        if !matches!(result, Err(ClientError::OutcomeUnknown { .. })) {
            self.unconfirmed.set(before);
        }
        result
    }

    fn batch<'c>(&self, changes: &'c [Change]) -> &'c [Change] {
        first_part(changes, self.batch_keys.get(), BATCH_BYTES_MAX)
    }
}

/// As many of the first changes as fit the limits, but at least one.
fn first_part(changes: &[Change], keys_max: usize, bytes_max: usize) -> &[Change] {
    let mut bytes = 0;
    let fitting = changes.iter().take(keys_max).take_while(|change| {
        bytes += change.bytes();
        bytes <= bytes_max
    });
    &changes[..fitting.count().max(1)]
}

fn read(batch: &[Change]) -> TxnRequest {
    TxnRequest {
        success: batch.iter().map(|it| request::get(&it.entry.key)).collect(),
        ..Default::default()
    }
}

/// The store authorizes both branches, and without a compare it never takes this one.
fn permission_check(batch: &[Change]) -> TxnRequest {
    let put = |it: &Change| PutRequest {
        key: it.entry.key.clone(),
        ..Default::default()
    };
    TxnRequest {
        failure: batch.iter().map(put).map(request::put).collect(),
        ..Default::default()
    }
}

/// Like [`permission_check`] with the real values, for keys whose policy refuses an empty one.
fn format_check(batch: &[Change]) -> TxnRequest {
    TxnRequest {
        failure: batch.iter().map(Change::put).map(request::put).collect(),
        ..Default::default()
    }
}

fn guarded_write(batch: &[Change]) -> TxnRequest {
    let guard = |it: &Change| request::has_revision(&it.entry.key, it.revision);
    TxnRequest {
        compare: batch.iter().map(guard).collect(),
        success: batch.iter().map(Change::put).map(request::put).collect(),
        failure: read(batch).success,
    }
}

fn exceeds_limit(error: &ClientError) -> bool {
    let message = error.to_string();
    message == errors::too_many_ops().message()
        || message == errors::request_too_large().message()
        || message.contains("message larger than max")
}

/// Unlike other writes, an import can be repeated without reading the state first.
fn without_advice_to_read(error: ClientError) -> CommandError {
    match error {
        ClientError::OutcomeUnknown { endpoint, reason } => CommandError::new(
            ErrorKind::OutcomeUnknown,
            format!("{endpoint} did not respond ({reason})"),
        ),
        other => other.into(),
    }
}
