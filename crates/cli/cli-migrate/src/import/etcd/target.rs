//! The calls to the store that receives the import. All of them are safe to repeat.

use std::cell::Cell;

use bytes::Bytes;
use cli_base::client::changes;
use cli_base::error::{CommandError, ErrorKind};
use cli_observe::rollout::report::Rollout;
use store_api::importpb::import_client::ImportClient;
use store_api::importpb::step::Action;
use store_api::importpb::{self as pb, ImportStatus};
use store_api::mvccpb::KeyValue;
use store_client::{CallChannel, Client, ClientError};
use tonic::Code;

use super::error::ImportError;
use super::progress::Progress;
use super::retry::retry;

/// The size of the key-values in one step, unless a single one is larger.
const STEP_BYTES: usize = 1 << 20;
/// An upper bound for the encoding of a key-value's numbers and lengths.
const KEY_VALUE_OVERHEAD: usize = 64;
/// The list of leases is not paged.
const RESPONSE_BYTES_MAX: usize = 256 << 20;

/// The store, and this run's session with it.
pub(super) struct Target {
    client: Client,
    progress: Progress,
    /// 0 unless this run has an unfinished import.
    session: Cell<u64>,
}

pub(super) fn size_of_key_value(kv: &KeyValue) -> usize {
    kv.key.len() + kv.value.len() + KEY_VALUE_OVERHEAD
}

/// Splits `items` into runs that each fit one step.
pub(super) fn split_into_steps<T>(items: Vec<T>, size: impl Fn(&T) -> usize) -> Vec<Vec<T>> {
    let mut steps: Vec<Vec<T>> = Vec::new();
    let mut bytes = 0;
    for item in items {
        bytes += size(&item);
        match steps.last_mut() {
            Some(step) if bytes <= STEP_BYTES => step.push(item),
            _ => {
                bytes = size(&item);
                steps.push(vec![item]);
            }
        }
    }
    steps
}

impl Target {
    pub(super) fn new(client: Client, progress: Progress) -> Self {
        Self {
            client,
            progress,
            session: Cell::new(0),
        }
    }

    /// Whether this run has begun or resumed an import that is still unfinished.
    pub(super) fn is_open(&self) -> bool {
        self.session.get() != 0
    }

    /// Returns the cluster id. It does not retry, so that a wrong address fails at once.
    pub(super) async fn cluster_id(&self) -> Result<u64, ImportError> {
        let status = self.client.status().await.map_err(convert)?;
        Ok(status.header.unwrap_or_default().cluster_id)
    }

    /// Runs a call with retries.
    pub(super) async fn call<T>(
        &self,
        call: impl AsyncFn(&Client) -> Result<T, ClientError>,
    ) -> Result<T, ImportError> {
        let response = retry("the store", &self.progress, async || {
            call(&self.client).await
        });
        let result = response.await.map_err(convert);
        if matches!(result, Err(ImportError::Superseded)) {
            self.session.set(0);
        }
        result
    }

    pub(super) async fn status(&self) -> Result<ImportStatus, ImportError> {
        let call = |channel| async move { import(channel).status(pb::StatusRequest {}).await };
        let response = self.call(async |client| client.read(call).await).await?;
        Ok(response.into_inner())
    }

    /// Refuses while a config change is on trial: an import would block both its confirmation and
    /// its rollback.
    pub(super) async fn check_no_rollout(&self) -> Result<(), ImportError> {
        let newest = changes::current_rollout(&self.client, 0).await;
        let rollouts = newest.map_err(ImportError::Fatal)?.rollouts.into_iter();
        match rollouts.map(Rollout::from).find(Rollout::is_active) {
            None => Ok(()),
            Some(rollout) => Err(ImportError::refused(format!(
                "an import would block an unfinished config change and its rollback ({}); let it \
                 finish first",
                rollout.summary()
            ))),
        }
    }

    /// Fails with [`ImportError::Superseded`] unless the import is still this run's.
    pub(super) async fn check_session(&self) -> Result<(), ImportError> {
        let copy = self.status().await?.progress;
        if copy.is_some_and(|copy| copy.session == self.session.get()) {
            return Ok(());
        }
        self.session.set(0);
        Err(ImportError::Superseded)
    }

    /// Starts a new session with `Begin` or `Resume`, and returns the state of the copy.
    pub(super) async fn open(&self, action: Action) -> Result<pb::Progress, ImportError> {
        let session = rand::random::<u64>().max(1);
        let status = self.send(session, action).await?;
        self.session.set(session);
        status.progress.ok_or(ImportError::Superseded)
    }

    pub(super) async fn write(&self, action: Action) -> Result<ImportStatus, ImportError> {
        match self.send(self.session.get(), action).await {
            // The step does not fit the copy, so it would fail again after a resume.
            Err(ImportError::Fatal(error)) if error.kind == ErrorKind::Refused => Err(
                ImportError::failed(format!("{error}; use --restart to copy everything again")),
            ),
            result => result,
        }
    }

    /// Makes the copy visible. It must be at `revision`.
    pub(super) async fn finish(&self, revision: i64) -> Result<ImportStatus, ImportError> {
        let status = self.write(Action::Finish(pb::Finish { revision })).await?;
        self.session.set(0);
        Ok(status)
    }

    /// Discards the copy, and returns whether there was one.
    pub(super) async fn abort(&self) -> Result<bool, ImportError> {
        let is_importing = self.status().await?.progress.is_some();
        if is_importing {
            self.write(Action::Abort(pb::Abort {})).await?;
        }
        Ok(is_importing)
    }

    /// Reads the page of the copy that follows the key `after`.
    pub(super) async fn keys(&self, after: Bytes) -> Result<pb::ReadKeysResponse, ImportError> {
        let session = self.session.get();
        let request = &pb::ReadKeysRequest { session, after };
        let call = |channel| async move { import(channel).read_keys(request.clone()).await };
        let response = self.call(async |client| client.read(call).await).await?;
        Ok(response.into_inner())
    }

    pub(super) async fn leases(&self) -> Result<Vec<pb::Lease>, ImportError> {
        let session = self.session.get();
        let request = pb::ReadLeasesRequest { session };
        let call = |channel| async move { import(channel).read_leases(request).await };
        let response = self.call(async |client| client.read(call).await).await?;
        Ok(response.into_inner().leases)
    }

    async fn send(&self, session: u64, action: Action) -> Result<ImportStatus, ImportError> {
        let action = Some(action);
        let step = &pb::Step { session, action };
        let call = |channel| async move { import(channel).write(step.clone()).await };
        // A step can be repeated, so it may fail over like a read.
        let response = self.call(async |client| client.read(call).await).await?;
        Ok(response.into_inner())
    }
}

fn import(channel: CallChannel) -> ImportClient<CallChannel> {
    ImportClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX)
}

fn convert(error: ClientError) -> ImportError {
    let code = match &error {
        ClientError::Answered { code, .. } => Some(*code),
        _ => None,
    };
    let mut error = CommandError::from(error);
    match code {
        Some(Code::Aborted) => return ImportError::Superseded,
        Some(Code::FailedPrecondition) => error.kind = ErrorKind::Refused,
        Some(Code::ResourceExhausted) => {
            error.message += "; raise the --quota of the servers, or use --restart, which copies \
                no earlier history";
        }
        _ => {}
    }
    ImportError::Fatal(error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_is_too_large_only_if_its_single_item_is() {
        let (half, double) = (STEP_BYTES / 2, STEP_BYTES * 2);
        assert_eq!(
            split_into_steps(vec![half, half, 1, double, 1, 1], |size| *size),
            [vec![half, half], vec![1], vec![double], vec![1, 1]]
        );
        assert!(split_into_steps(Vec::new(), |size: &usize| *size).is_empty());
    }
}
