//! `skein.backup.v1`: exports the data keys, and sets the recovery key that snapshots encrypt them
//! to. Either gives the caller the keys.

use control_api::backup::keys_server::Keys;
use control_api::backup::recovery_server::Recovery;
use control_api::backup::{
    ExportRequest, ExportResponse, GetKeyRequest, GetKeyResponse, SetKeyRequest, SetKeyResponse,
};
use mesh_identity::{RecoveryPublicKey, record_key};
use node_trust::records::{self, Change, Records};
use node_trust::secrets::data_keys::DataKeys;
use node_trust::secrets::envelope::{has_initial_recovery_key, recovery_key};
use rpc::CommonName;
use store_api::verdict::Proposed;
use store_mvcc::{Caller, Image};
use tonic::{Request, Response, Status};

/// One server's data keys, and the mesh's recovery key.
#[derive(Clone)]
pub(crate) struct KeysService {
    pub(crate) records: Records,
    pub(crate) keys: DataKeys,
}

impl Keys for KeysService {
    async fn export(
        &self,
        request: Request<ExportRequest>,
    ) -> Result<Response<ExportResponse>, Status> {
        // The local image, so that a backup is possible without a quorum.
        check_may_export(&self.records.local_image(), &request)?;
        tracing::info!("exported the data keys for a backup");
        let data_keys = self.keys.to_file().text();
        Ok(Response::new(ExportResponse { data_keys }))
    }
}

impl Recovery for KeysService {
    async fn get_key(&self, _: Request<GetKeyRequest>) -> Result<Response<GetKeyResponse>, Status> {
        let image = self.records.image().await?;
        Ok(Response::new(GetKeyResponse {
            public_key: current_key(&image),
            is_initial: has_initial_recovery_key(&image),
        }))
    }

    async fn set_key(
        &self,
        request: Request<SetKeyRequest>,
    ) -> Result<Response<SetKeyResponse>, Status> {
        let image = self.records.image().await?;
        let SetKeyRequest {
            public_key,
            replaces,
            proof,
            is_initial,
        } = request.get_ref();
        if proof.is_empty() {
            check_may_export(&image, &request).map_err(|status| Proposed::No.mark(status))?;
        } else if !self.keys.to_file().verifies(&[replaces, public_key], proof) {
            return Err(refusal(
                "the keys in --data-key-file are obsolete, or from another mesh; use the file of \
                 a running server",
            ));
        }
        let key = public_key.parse::<RecoveryPublicKey>();
        let key = key.map_err(|error| refusal(&error.to_string()))?;
        let current = current_key(&image);
        if current != *public_key {
            let revision = records::get(&image, record_key::RECOVERY).map_or(0, |it| it.revision);
            let mut change = Change::new().expect(record_key::RECOVERY, revision).put(
                record_key::RECOVERY,
                &key,
                None,
            );
            if *is_initial {
                change = change.put(record_key::INITIAL_RECOVERY, &key, None);
            }
            if current != *replaces || !self.records.commit(change).await? {
                return Err(refusal(
                    "another recovery key was set meanwhile; see `skein snapshot key show`",
                ));
            }
            tracing::info!(id = key.id(), "set the recovery key");
        }
        Ok(Response::new(SetKeyResponse {}))
    }
}

/// The recovery key as the API has it: empty if there is none.
fn current_key(image: &Image) -> String {
    recovery_key(image).map_or_else(String::new, |key| key.to_string())
}

fn check_may_export<T>(image: &Image, request: &Request<T>) -> Result<(), Status> {
    // Without authentication every client counts as root, and a stolen snapshot is enough to forge
    // a password token.
    let user = request.extensions().get::<CommonName>();
    let Some(user) = user.filter(|_| image.auth().is_enabled()) else {
        return Err(Status::failed_precondition(
            "skein: a node gives access to its data keys only to a client with a certificate, and \
             with authentication enabled; on a node, use --data-key-file DATA_DIR/data-keys",
        ));
    };
    let checked = image.auth().check_root(&Caller::certified(&user.0));
    checked.map_err(|_| store_api::errors::permission_denied())
}

fn refusal(reason: &str) -> Status {
    Proposed::No.mark(Status::failed_precondition(format!("skein: {reason}")))
}
