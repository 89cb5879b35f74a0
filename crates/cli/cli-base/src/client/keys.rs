//! Typed calls of `keyspb.Keys`: the history of applications' keys, and the store's usage.

use bytes::Bytes;
use model::reason::{self, Reason};
use store_api::errors;
use store_api::etcdserverpb::kv_client::KvClient;
use store_api::etcdserverpb::{PutRequest, PutResponse, TxnRequest, TxnResponse};
use store_api::keyspb::key_changes_client::KeyChangesClient;
use store_api::keyspb::keys_client::KeysClient;
use store_api::keyspb::previews_client::PreviewsClient;
use store_api::keyspb::{
    AnnotatedCommit, AnnotatedCommitResponse, AnnotatedHistory, CommitRequest, DescribeRequest,
    DescribeResponse, EraseRequest, EraseResponse, HistoryRequest, HistoryResponse, PartialRestore,
    PlanRestoreRequest, UsageRequest,
};
use store_api::verdict::CHECK_DOCUMENTS_KEY;
use store_client::{CallChannel, Client, ClientError};
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Status};

use crate::error::{CommandError, ErrorKind};
use crate::output::escape;

const RESPONSE_BYTES_MAX: usize = 32 << 20;
/// A transaction can return many large values.
const TXN_RESPONSE_BYTES_MAX: usize = 512 << 20;
/// How many prefixes the error of a full store names.
const LISTED_PREFIXES_MAX: usize = 3;

/// How the keys below `prefix` form a document. The caller must be allowed to read them.
pub async fn describe(store: &Client, prefix: &[u8]) -> Result<DescribeResponse, ClientError> {
    let call = |channel| async move {
        let prefix = Bytes::copy_from_slice(prefix);
        let request = DescribeRequest { prefix };
        match PreviewsClient::new(channel).describe(request).await {
            Err(status) if is_unknown_method(&status) => Ok(DescribeResponse::default()),
            response => Ok(response?.into_inner()),
        }
    };
    Box::pin(store.read(call)).await
}

/// A server of 0.6 declares nothing.
fn is_unknown_method(status: &Status) -> bool {
    match status.code() {
        Code::Unimplemented => true,
        Code::PermissionDenied => reason::is_unknown_method(status.message()),
        _ => false,
    }
}

/// The flag of the commands that write keys. Without it, the server refuses to make a Service's
/// document unreadable.
#[derive(Debug, Clone, Copy, clap::Args)]
#[command(about = None, long_about = None)]
pub struct ForceFlag {
    /// Write even if a Service could no longer read its keys as one document
    #[arg(long)]
    pub force: bool,
}

impl ForceFlag {
    /// Like [`Client::put`], with that check.
    pub async fn put(self, store: &Client, put: PutRequest) -> Result<PutResponse, ClientError> {
        let call = |channel| {
            let request = self.request(put.clone());
            async move { Ok(kv(channel).put(request).await?.into_inner()) }
        };
        Box::pin(store.write_once(call)).await
    }

    /// Like [`Client::txn`], with that check.
    pub async fn txn(self, store: &Client, txn: TxnRequest) -> Result<TxnResponse, ClientError> {
        let call = |channel| {
            let request = self.request(txn.clone());
            async move { Ok(kv(channel).txn(request).await?.into_inner()) }
        };
        Box::pin(store.write_once(call)).await
    }

    fn request<T>(self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if !self.force {
            let value = MetadataValue::from_static("true");
            request.metadata_mut().insert(CHECK_DOCUMENTS_KEY, value);
        }
        request
    }
}

/// Reads one page of changes, newest first.
pub async fn history(
    store: &Client,
    request: &HistoryRequest,
) -> Result<HistoryResponse, CommandError> {
    let call =
        |channel| async move { Ok(client(channel).history(request.clone()).await?.into_inner()) };
    Box::pin(store.read(call)).await.map_err(classify)
}

/// Like [`history`], with the messages.
pub async fn annotated_history(
    store: &Client,
    request: &HistoryRequest,
) -> Result<AnnotatedHistory, ClientError> {
    let call = |channel| async move {
        Ok(changes(channel)
            .history(request.clone())
            .await?
            .into_inner())
    };
    Box::pin(store.read(call)).await
}

/// Plans the writes that bring keys back to an earlier state.
pub async fn plan_restore(
    store: &Client,
    request: &PlanRestoreRequest,
) -> Result<PartialRestore, CommandError> {
    let call = |channel| async move {
        let response = changes(channel).plan_restore(request.clone()).await?;
        Ok(response.into_inner())
    };
    Box::pin(store.read(call)).await.map_err(classify)
}

/// Writes many keys in one revision, with a message unless that is empty.
pub async fn commit(
    store: &Client,
    request: &CommitRequest,
    message: &str,
) -> Result<AnnotatedCommitResponse, CommandError> {
    let call = |channel| async move {
        if message.is_empty() {
            let response = client(channel).commit(request.clone()).await?;
            return Ok(AnnotatedCommitResponse {
                revision: response.into_inner().revision,
                ..Default::default()
            });
        }
        let annotated = AnnotatedCommit {
            commit: Some(request.clone()),
            message: message.to_owned(),
        };
        Ok(changes(channel).commit(annotated).await?.into_inner())
    };
    Box::pin(store.write_once(call)).await.map_err(classify)
}

/// What a server predicts for a commit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Prediction {
    /// It passes every check.
    Accepted,
    /// It would fail with this error.
    Refused(CommandError),
    /// Not every check could run, as this warning explains.
    Unchecked(String),
}

impl Prediction {
    /// The prediction if the server could not be asked.
    pub fn unknown(cause: impl std::fmt::Display) -> Self {
        Self::Unchecked(format!("the key policies were not checked: {cause}"))
    }
}

/// Runs the checks of [`commit`], and writes nothing.
pub async fn predict(store: &Client, request: &CommitRequest) -> Result<Prediction, CommandError> {
    if request.writes.is_empty() {
        return Ok(Prediction::Accepted);
    }
    let call = |channel| async move { PreviewsClient::new(channel).check(request.clone()).await };
    let response = Box::pin(store.read(call)).await?.into_inner();
    if !response.refusal.is_empty() {
        let message = response.refusal.trim_start_matches("skein: ");
        return Ok(Prediction::Refused(CommandError {
            reason: Reason::decode(&response.reason, &response.refusal),
            ..CommandError::new(ErrorKind::Refused, message)
        }));
    }
    if response.unchecked_sizes.is_empty() {
        return Ok(Prediction::Accepted);
    }
    Ok(Prediction::Unchecked(format!(
        "the max_size of KeyPolicy/{} was not checked: that needs permission to read the policy's \
         whole prefix",
        response.unchecked_sizes.join(" and KeyPolicy/")
    )))
}

/// Removes earlier values of a key.
pub async fn erase(store: &Client, request: &EraseRequest) -> Result<EraseResponse, CommandError> {
    let call =
        |channel| async move { Ok(client(channel).erase(request.clone()).await?.into_inner()) };
    let response = match request.dry_run {
        true => Box::pin(store.read(call)).await,
        false => Box::pin(store.write(call)).await,
    };
    response.map_err(classify)
}

/// Adds the cause and the remedy if `error` is that of a full store. The server cannot, because
/// etcd's clients compare the text.
pub(super) async fn explain_full_store(store: &Client, error: &mut CommandError) {
    if !error.message.contains(errors::no_space().message()) {
        return;
    }
    let call =
        |channel| async move { Ok(client(channel).usage(UsageRequest {}).await?.into_inner()) };
    let usage = Box::pin(store.read(call)).await.unwrap_or_default();
    let largest = usage.prefixes.iter().take(LISTED_PREFIXES_MAX);
    let largest: Vec<_> = largest
        .map(|it| format!("`{}` ({})", escape::line(&it.prefix), size(it.bytes)))
        .collect();
    if !largest.is_empty() {
        error.message += &format!(
            "; the quota is {}, and the largest prefixes that you may read are {}",
            size(usage.quota_bytes),
            largest.join(", ")
        );
    }
    // That error has the remedy already.
    if error.reason != Some(Reason::QuotaReserved) {
        error.message += "; delete keys, or raise --quota on every server";
    }
}

fn size(bytes: u64) -> String {
    match bytes < 10 << 20 {
        true => format!("{} KiB", bytes.div_ceil(1 << 10)),
        false => format!("{} MiB", bytes >> 20),
    }
}

fn kv(channel: CallChannel) -> KvClient<CallChannel> {
    KvClient::new(channel).max_decoding_message_size(TXN_RESPONSE_BYTES_MAX)
}

fn client(channel: CallChannel) -> KeysClient<CallChannel> {
    KeysClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX)
}

fn changes(channel: CallChannel) -> KeyChangesClient<CallChannel> {
    KeyChangesClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX)
}

/// Gives a failed condition or a limit the exit code of a refusal.
pub fn classify(error: ClientError) -> CommandError {
    let is_refusal = matches!(
        &error,
        ClientError::Answered { code: Code::FailedPrecondition | Code::InvalidArgument, message, .. }
            if errors::cause(message).is_none()
    );
    let mut error = CommandError::from(error);
    if is_refusal {
        error.kind = ErrorKind::Refused;
    }
    error
}
