//! `skein.v1.Config`: applies many resources in one atomic change, and rotates the data key.
//!
//! A request becomes one guarded transaction. The store's admission validates it like any other
//! write.

use std::sync::Arc;

use control_api::v1;
use control_api::v1::config_server::Config;
use node_config::admission::ConfigAdmission;
use node_trust::secrets::data_keys::DataKeys;
use store_api::verdict::Proposed;
use store_server::StoreServer;
use tonic::{Request, Response, Status};

use crate::control::plan::DesiredState;
use crate::control::writer::{ConfigWrite, ConfigWriter};

/// Applies config through one node's store.
#[derive(Clone)]
pub(crate) struct ConfigService {
    pub(crate) server: StoreServer,
    /// Validates dry runs, which are never proposed.
    pub(crate) admission: Arc<ConfigAdmission>,
    pub(crate) keys: DataKeys,
}

impl Config for ConfigService {
    async fn apply(
        &self,
        request: Request<v1::ApplyRequest>,
    ) -> Result<Response<v1::ApplyResponse>, Status> {
        let (server, admission) = (&self.server, &self.admission);
        let mut write = ConfigWrite::of(server, &request, "")?;
        let request = request.into_inner();
        write.dry_run = request.dry_run;
        let desired = DesiredState::read(&request.documents, &request.deletes)?;
        let (writer, keys) = (ConfigWriter { server, admission }, self.keys.clone());
        let caller = write.caller.clone();
        let written = writer.write(write, move |image| {
            let mut desired = desired.clone();
            desired.keep_secret_values(image, &keys, &caller);
            desired.plan(image, &keys)
        });
        Ok(Response::new(written.await?.response))
    }

    async fn rotate_data_key(
        &self,
        request: Request<v1::RotateDataKeyRequest>,
    ) -> Result<Response<v1::RotateDataKeyResponse>, Status> {
        // Only a leader can complete the rotation, so require one.
        let deadline = self.server.leader_deadline(request.metadata());
        let reached = self.server.linearizable_image(deadline).await;
        reached.map_err(|status| Proposed::No.mark(status))?;
        let keys = self.keys.clone();
        let rotated = tokio::task::spawn_blocking(move || keys.rotate()).await;
        let rotated =
            rotated.map_err(|join_error| Status::internal(format!("skein: {join_error}")))?;
        let refused = |error| {
            let text = format!("skein: failed to create a data key: {error}");
            Proposed::No.mark(Status::failed_precondition(text))
        };
        let key_id = rotated.map_err(refused)?.into();
        Ok(Response::new(v1::RotateDataKeyResponse { key_id }))
    }
}
