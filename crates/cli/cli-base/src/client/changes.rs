//! Typed calls of `skein.change.v1`: config changes and roll-outs.

use control_api::change::changes_client::ChangesClient;
use control_api::change::proposals_client::ProposalsClient;
use control_api::change::rollouts_client::RolloutsClient;
use control_api::{ACCEPT_KEY, MESSAGE_BYTES_MAX, change};
use store_api::etcdserverpb::MemberListRequest;
use store_api::etcdserverpb::cluster_client::ClusterClient;
pub use store_client::claimed_author;
use store_client::{CallChannel, Client, ClientError};
use tonic::metadata::AsciiMetadataValue;
use tonic::{Code, Request};

use crate::client::session::Session;
use crate::error::{CommandError, ErrorKind};

/// The accepted ids must fit into a request's headers.
const ACCEPT_BYTES_MAX: usize = 32 << 10;

/// Assesses a change and commits it.
pub async fn submit(
    session: &Session,
    request: &change::SubmitRequest,
    accepted_ids: &[String],
) -> Result<change::SubmitResponse, CommandError> {
    let ids = serde_json::json!(accepted_ids).to_string();
    let value = ids.parse::<AsciiMetadataValue>().ok();
    let Some(value) = value.filter(|_| ids.len() <= ACCEPT_BYTES_MAX) else {
        return Err(CommandError::usage(
            "--accept: the ids are too many or not printable; pass only those of this change",
        ));
    };
    let call = |channel: CallChannel| {
        let mut request = Request::new(request.clone());
        request.metadata_mut().insert(ACCEPT_KEY, value.clone());
        let mut client = ProposalsClient::new(channel)
            .max_encoding_message_size(MESSAGE_BYTES_MAX)
            .max_decoding_message_size(MESSAGE_BYTES_MAX);
        async move { Ok(client.submit(request).await?.into_inner()) }
    };
    let change = request.change.as_ref();
    let response = match is_dry_run(change.and_then(|change| change.options.as_ref())) {
        true => session.store().read(call).await,
        false => session.store().write_once(call).await,
    };
    response.map_err(command_error)
}

/// Changes the config without an assessment.
pub async fn apply(
    session: &Session,
    request: &change::ApplyRequest,
) -> Result<change::ChangeResponse, CommandError> {
    let call = |channel| {
        let request = request.clone();
        async move { Ok(changes(channel).apply(request).await?.into_inner()) }
    };
    // A dry run changes nothing, so it can always be retried on another endpoint.
    let response = match is_dry_run(request.options.as_ref()) {
        true => session.store().read(call).await,
        false => session.store().write_once(call).await,
    };
    response.map_err(command_error)
}

/// Reads roll-outs from any node, even one without a quorum.
pub async fn rollouts(
    session: &Session,
    request: change::StatusRequest,
) -> Result<change::StatusResponse, CommandError> {
    let call =
        |channel| async move { Ok(rollouts_of(channel).status(request).await?.into_inner()) };
    session.store().read(call).await.map_err(command_error)
}

/// Reads the roll-out of `version` from a node that has a quorum. A node that is cut off would
/// report the same state forever.
pub async fn current_rollout(
    client: &Client,
    version: u64,
) -> Result<change::StatusResponse, CommandError> {
    let call = |channel: CallChannel| async move {
        let barrier = MemberListRequest { linearizable: true };
        let listed = ClusterClient::new(channel.clone())
            .member_list(barrier)
            .await;
        if let Err(status) = listed
            && status.code() == Code::Unavailable
        {
            return Err(status);
        }
        let request = change::StatusRequest { version, limit: 1 };
        Ok(rollouts_of(channel).status(request).await?.into_inner())
    };
    client.read(call).await.map_err(command_error)
}

/// Steers the active roll-out.
pub async fn steer(
    session: &Session,
    request: &change::SteerRequest,
) -> Result<change::SteerResponse, CommandError> {
    let call = |channel| {
        let request = request.clone();
        async move { Ok(rollouts_of(channel).steer(request).await?.into_inner()) }
    };
    session.store().write(call).await.map_err(command_error)
}

pub(super) fn is_dry_run(options: Option<&change::ChangeOptions>) -> bool {
    options.is_some_and(|options| options.dry_run)
}

pub(super) fn command_error(error: ClientError) -> CommandError {
    match &error {
        ClientError::Answered {
            code: Code::Aborted | Code::FailedPrecondition,
            ..
        } => CommandError {
            kind: ErrorKind::Refused,
            ..error.into()
        },
        ClientError::NotFound { message } => {
            CommandError::not_found(message.trim_start_matches("skein: "))
        }
        _ => error.into(),
    }
}

pub(super) fn changes(channel: CallChannel) -> ChangesClient<CallChannel> {
    ChangesClient::new(channel)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
}

fn rollouts_of(channel: CallChannel) -> RolloutsClient<CallChannel> {
    RolloutsClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)
}
