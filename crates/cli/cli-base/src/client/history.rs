//! Typed calls of the config history, for all that the caller may see or only for `--namespace`.

use control_api::change::namespaces_client::NamespacesClient;
use control_api::{MESSAGE_BYTES_MAX, change};
use store_client::CallChannel;

use crate::client::changes::{changes, command_error, is_dry_run};
use crate::client::session::Session;
use crate::error::CommandError;

/// Restores an earlier config.
pub async fn rollback(
    session: &Session,
    request: &change::RollbackRequest,
) -> Result<change::ChangeResponse, CommandError> {
    let call = |channel| async move {
        let Some(namespace) = session.namespace().map(str::to_owned) else {
            return Ok(changes(channel)
                .rollback(request.clone())
                .await?
                .into_inner());
        };
        let request = Some(request.clone());
        let request = change::NamespaceRollbackRequest { namespace, request };
        Ok(namespaces(channel).rollback(request).await?.into_inner())
    };
    let response = match is_dry_run(request.options.as_ref()) {
        true => session.store().read(call).await,
        false => session.store().write_once(call).await,
    };
    response.map_err(command_error)
}

/// Lists versions.
pub async fn versions(
    session: &Session,
    request: change::HistoryRequest,
) -> Result<change::HistoryResponse, CommandError> {
    let call = |channel| async move {
        let Some(namespace) = session.namespace().map(str::to_owned) else {
            return Ok(changes(channel).history(request).await?.into_inner());
        };
        let request = Some(request);
        let request = change::NamespaceHistoryRequest { namespace, request };
        Ok(namespaces(channel).history(request).await?.into_inner())
    };
    session.store().read(call).await.map_err(command_error)
}

/// Reads one version.
pub async fn show(
    session: &Session,
    request: change::ShowRequest,
) -> Result<change::ShowResponse, CommandError> {
    let call = |channel| async move {
        let Some(namespace) = session.namespace().map(str::to_owned) else {
            return Ok(changes(channel).show(request).await?.into_inner());
        };
        let request = Some(request);
        let request = change::NamespaceShowRequest { namespace, request };
        Ok(namespaces(channel).show(request).await?.into_inner())
    };
    session.store().read(call).await.map_err(command_error)
}

/// Compares two versions.
pub async fn diff(
    session: &Session,
    request: change::DiffRequest,
) -> Result<change::DiffResponse, CommandError> {
    let call = |channel| async move {
        let Some(namespace) = session.namespace().map(str::to_owned) else {
            return Ok(changes(channel).diff(request).await?.into_inner());
        };
        let request = Some(request);
        let request = change::NamespaceDiffRequest { namespace, request };
        Ok(namespaces(channel).diff(request).await?.into_inner())
    };
    session.store().read(call).await.map_err(command_error)
}

pub(super) fn namespaces(channel: CallChannel) -> NamespacesClient<CallChannel> {
    NamespacesClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)
}
