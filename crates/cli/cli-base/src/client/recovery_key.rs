//! Reads the public half of the mesh's recovery key.

use control_api::backup::GetKeyRequest;
use control_api::backup::recovery_client::RecoveryClient;
use mesh_identity::RecoveryPublicKey;

use crate::client::session::Session;
use crate::error::CommandError;
use crate::output::Output;

/// The recovery key that a mesh uses.
#[derive(Debug)]
pub struct MeshKey {
    pub public_key: RecoveryPublicKey,
    /// Whether `skein init` created it.
    pub is_initial: bool,
}

/// For a command that changes the data key: warns if the mesh is known to have no recovery key.
pub async fn warn_of_obsolete_keys(session: &Session, output: &mut Output<'_>) {
    if matches!(mesh_key(session).await, Ok(None)) {
        output.note(
            "warning: the data key changes, and the mesh has no recovery key, so earlier copies \
             of `data-keys` will not restore later snapshots; run `skein snapshot key create FILE`",
        );
    }
}

pub async fn mesh_key(session: &Session) -> Result<Option<MeshKey>, CommandError> {
    let call =
        |channel| async move { RecoveryClient::new(channel).get_key(GetKeyRequest {}).await };
    let response = session.store().read(call).await?.into_inner();
    if response.public_key.is_empty() {
        return Ok(None);
    }
    let public_key = response.public_key.parse();
    let public_key = public_key
        .map_err(|error| CommandError::failed(format!("the mesh's recovery key: {error}")))?;
    Ok(Some(MeshKey {
        public_key,
        is_initial: response.is_initial,
    }))
}
