//! Reads the public half of the mesh's recovery key.

use control_api::backup::GetKeyRequest;
use control_api::backup::recovery_client::RecoveryClient;
use mesh_identity::RecoveryPublicKey;

use crate::client::session::Session;
use crate::error::CommandError;
use crate::output::Output;

/// For a command that changes the data key: warns if the mesh is known to have no recovery key.
pub async fn warn_of_obsolete_keys(session: &Session, output: &mut Output<'_>) {
    if matches!(mesh_key(session).await, Ok(None)) {
        output.note(
            "warning: the data key changes, and the mesh has no recovery key, so earlier copies \
             of `data-keys` will not restore later snapshots; run `skein snapshot key create FILE`",
        );
    }
}

pub async fn mesh_key(session: &Session) -> Result<Option<RecoveryPublicKey>, CommandError> {
    let call =
        |channel| async move { RecoveryClient::new(channel).get_key(GetKeyRequest {}).await };
    let text = session.store().read(call).await?.into_inner().public_key;
    let key = (!text.is_empty()).then(|| text.parse()).transpose();
    key.map_err(|error| CommandError::failed(format!("the mesh's recovery key: {error}")))
}
