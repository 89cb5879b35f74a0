//! `skein.backup.v1.Keys`: gives the data keys to `skein snapshot save --with-keys`.

use control_api::backup::keys_server::Keys;
use control_api::backup::{ExportRequest, ExportResponse};
use rpc::CommonName;
use store_mvcc::Caller;
use store_server::StoreServer;
use tonic::{Request, Response, Status};

use crate::trust::secrets::data_keys::DataKeys;

/// Exports one server's data keys.
#[derive(Clone)]
pub(crate) struct KeysService {
    pub(crate) server: StoreServer,
    pub(crate) keys: DataKeys,
}

impl Keys for KeysService {
    async fn export(
        &self,
        request: Request<ExportRequest>,
    ) -> Result<Response<ExportResponse>, Status> {
        // The local image, so that a backup is possible without a quorum.
        let image = self.server.store().image();
        // Without authentication every client counts as root, and a stolen snapshot is enough to
        // forge a password token.
        let user = request.extensions().get::<CommonName>();
        let Some(user) = user.filter(|_| image.auth().is_enabled()) else {
            return Err(Status::failed_precondition(
                "skein: a node sends its data keys only to a client with a certificate, and with \
                 authentication enabled; on a node, use --data-key-file DATA_DIR/data-keys",
            ));
        };
        let checked = image.auth().check_root(&Caller::certified(&user.0));
        checked.map_err(|_| store_api::errors::permission_denied())?;
        tracing::info!("exported the data keys for a backup");
        let data_keys = self.keys.text();
        Ok(Response::new(ExportResponse { data_keys }))
    }
}
