//! Calls of the `Identity` service, with the session's failover.

use cli_base::client::session::Session;
use cli_base::error::{CommandError, ErrorKind};
use control_api::identity::RemoveIdentityRequest;
use control_api::identity::fleet_client::FleetClient;
use control_api::identity::identity_client::IdentityClient;
use mesh_identity::REMOVAL_DELAY_MAX;
use store_client::{CallChannel, ClientError};
use tonic::{Code, Response, Status};

/// Makes a call that can safely be repeated on another server.
pub async fn read<T>(
    session: &Session,
    call: impl AsyncFn(IdentityClient<CallChannel>) -> Result<Response<T>, Status>,
) -> Result<T, CommandError> {
    let call = |channel| call(IdentityClient::new(channel));
    let response = session.store().read(call).await;
    response.map(Response::into_inner).map_err(command_error)
}

/// Makes a call that changes state.
pub async fn write<T>(
    session: &Session,
    call: impl AsyncFn(IdentityClient<CallChannel>) -> Result<Response<T>, Status>,
) -> Result<T, CommandError> {
    let call = |channel| call(IdentityClient::new(channel));
    let response = session.store().write(call).await;
    response.map(Response::into_inner).map_err(command_error)
}

/// Removes the node `id`. The response comes only after the node's drain delay.
pub async fn remove_node(session: &Session, id: &str) -> Result<(), CommandError> {
    let call = async |channel| {
        let request = RemoveIdentityRequest { id: id.to_owned() };
        IdentityClient::new(channel).remove_identity(request).await
    };
    let deadline = session.timeout().saturating_add(REMOVAL_DELAY_MAX);
    let response = session.store().with_deadline(deadline).write(call).await;
    response.map(drop).map_err(command_error)
}

/// Like [`write()`], for the `Fleet` service.
pub(crate) async fn write_fleet<T>(
    session: &Session,
    call: impl AsyncFn(FleetClient<CallChannel>) -> Result<Response<T>, Status>,
) -> Result<T, CommandError> {
    let response = session
        .store()
        .write(|channel| call(FleetClient::new(channel)))
        .await;
    response.map(Response::into_inner).map_err(command_error)
}

fn command_error(error: ClientError) -> CommandError {
    let code = match &error {
        ClientError::Answered { code, .. } => Some(*code),
        _ => None,
    };
    let error = CommandError::from(error);
    let kind = match code {
        Some(Code::InvalidArgument) => ErrorKind::Usage,
        Some(Code::FailedPrecondition) => ErrorKind::Refused,
        _ => error.kind,
    };
    CommandError::new(kind, error.message.trim_start_matches("skein: "))
}
