//! `skein.change.v1.Changes`: config changes with options, rollbacks, and the history.

mod apply;
mod messages;
pub(crate) mod namespaces;
mod rollback;
pub(crate) mod submit;

use std::sync::Arc;
use std::time::Duration;

use control_api::change as pb;
use control_api::change::changes_server::Changes;
use model::ConfigRevision;
use node_base::blocking;
use node_config::admission::ConfigAdmission;
use node_config::history::{self, Access, Delivery, MESSAGE_BYTES_MAX, Version};
use node_trust::secrets::data_keys::DataKeys;
use store_mvcc::Image;
use store_server::{StoreServer, caller_of};
use tonic::{Request, Response, Status};

use crate::control::plan::{Plan, describe, refused};
use crate::control::writer::{ConfigWrite, ConfigWriter};

/// How long a call waits for a new mesh to agree on its version.
const FIRST_VERSION_WAIT: Duration = Duration::from_secs(2);

/// Changes config, and reads its history, through one node's store.
#[derive(Clone)]
pub(crate) struct ChangeService {
    pub(crate) server: StoreServer,
    /// Validates dry runs, which are never proposed.
    pub(crate) admission: Arc<ConfigAdmission>,
    pub(crate) keys: DataKeys,
}

impl Changes for ChangeService {
    async fn apply(
        &self,
        request: Request<pb::ApplyRequest>,
    ) -> Result<Response<pb::ChangeResponse>, Status> {
        Ok(Response::new(
            self.apply_change(request, None, None).await?.into(),
        ))
    }

    async fn rollback(
        &self,
        request: Request<pb::RollbackRequest>,
    ) -> Result<Response<pb::ChangeResponse>, Status> {
        self.rollback_in(None, request).await
    }

    async fn history(
        &self,
        request: Request<pb::HistoryRequest>,
    ) -> Result<Response<pb::HistoryResponse>, Status> {
        self.history_in(None, request).await
    }

    async fn show(
        &self,
        request: Request<pb::ShowRequest>,
    ) -> Result<Response<pb::ShowResponse>, Status> {
        self.show_in(None, request).await
    }

    async fn diff(
        &self,
        request: Request<pb::DiffRequest>,
    ) -> Result<Response<pb::DiffResponse>, Status> {
        self.diff_in(None, request).await
    }
}

impl ChangeService {
    async fn rollback_in(
        &self,
        namespace: Option<String>,
        request: Request<pb::RollbackRequest>,
    ) -> Result<Response<pb::ChangeResponse>, Status> {
        let options = request.get_ref().options.as_ref();
        let write = self.write_of(&request, options, Delivery::Rollback)?;
        let (caller, request) = (write.caller.clone(), request.into_inner());
        self.write(write, move |image| {
            let access = Access::new(image, &caller).within(namespace.as_deref());
            access.check_writer()?;
            rollback::plan(image, &access, &request)
        })
        .await
    }

    async fn history_in(
        &self,
        namespace: Option<String>,
        request: Request<pb::HistoryRequest>,
    ) -> Result<Response<pb::HistoryResponse>, Status> {
        let limit = match request.get_ref().limit {
            0 => usize::MAX,
            limit => limit as usize,
        };
        self.read(namespace, request, move |image, access| {
            let seen: Vec<_> = history::versions(image)
                .filter_map(|it| access.view(it))
                .collect();
            let total = messages::count(seen.len());
            let newest = seen.into_iter().rev().take(limit);
            Ok(pb::HistoryResponse {
                versions: newest.map(messages::version).collect(),
                total,
                config_revision: image.config_revision().0,
            })
        })
        .await
    }

    async fn show_in(
        &self,
        namespace: Option<String>,
        request: Request<pb::ShowRequest>,
    ) -> Result<Response<pb::ShowResponse>, Status> {
        let pb::ShowRequest { version, full } = *request.get_ref();
        self.read(namespace, request, move |image, access| {
            let version = find_version(image, access, version.map(ConfigRevision))?;
            let mut changes = history::changes(image, version.number)?;
            changes.retain(|it| access.sees(&it.key));
            let config = full.then(|| history::config_at(image, version.number));
            let config = config.transpose()?.into_iter().flatten();
            let config = config.filter(|(key, _)| access.sees(key));
            let resources = config.map(|(key, value)| history::redacted(&key, &value));
            Ok(pb::ShowResponse {
                version: Some(messages::version(version)),
                changes: changes.iter().map(describe).collect(),
                resources: resources.collect(),
            })
        })
        .await
    }

    async fn diff_in(
        &self,
        namespace: Option<String>,
        request: Request<pb::DiffRequest>,
    ) -> Result<Response<pb::DiffResponse>, Status> {
        let pb::DiffRequest { from, to } = *request.get_ref();
        self.read(namespace, request, move |image, access| {
            let to = to.map_or_else(|| image.config_revision(), ConfigRevision);
            let mut differences = history::diff(image, ConfigRevision(from), to)?;
            differences.retain(|it| access.sees(&it.key));
            Ok(pb::DiffResponse {
                changes: differences.iter().map(describe).collect(),
                to: to.0,
            })
        })
        .await
    }

    fn write_of<T>(
        &self,
        call: &Request<T>,
        options: Option<&pb::ChangeOptions>,
        delivery: Delivery,
    ) -> Result<ConfigWrite, Status> {
        let options = options.cloned().unwrap_or_default();
        if options.message.len() > MESSAGE_BYTES_MAX {
            return Err(refused(&format!(
                "the message has {} bytes; shorten it to {MESSAGE_BYTES_MAX}",
                options.message.len()
            )));
        }
        let mut write = ConfigWrite::of(&self.server, call, &options.claimed_author)?;
        write.request.message = options.message;
        write.request.delivery = delivery;
        write.dry_run = options.dry_run;
        write.expected = options.expected_config_revision.map(ConfigRevision);
        Ok(write)
    }

    async fn write(
        &self,
        write: ConfigWrite,
        planner: impl Fn(&Image) -> Result<Plan, Status> + Send + Sync + 'static,
    ) -> Result<Response<pb::ChangeResponse>, Status> {
        self.wait_for_cluster_version().await;
        let (server, admission) = (&self.server, &self.admission);
        let written = ConfigWriter { server, admission };
        let written = written.write(write, planner).await?;
        Ok(Response::new(written.into()))
    }

    /// Runs `read` on an image with every acknowledged change. It may block.
    async fn read<T: Send, R: Send + 'static>(
        &self,
        namespace: Option<String>,
        call: Request<T>,
        read: impl FnOnce(&Image, &Access<'_>) -> Result<R, Status> + Send + 'static,
    ) -> Result<Response<R>, Status> {
        let deadline = self.server.leader_deadline(call.metadata());
        self.wait_for_cluster_version().await;
        let image = self.server.linearizable_image(deadline).await?;
        let caller = caller_of(&call);
        blocking::run(move || {
            let access = Access::new(&image, &caller).within(namespace.as_deref());
            access.check_reader()?;
            read(&image, &access).map(Response::new)
        })
        .await
    }

    /// A new mesh counts as 0.1, which refuses the newest fields, until its members have agreed on a version.
    /// Without a leader they cannot, and the call reports that instead.
    async fn wait_for_cluster_version(&self) {
        let store = self.server.store();
        if store.status().leader.is_some() {
            let mut images = store.images();
            let agreed = images.wait_for(|image| image.meta().version.is_some());
            let _ = tokio::time::timeout(FIRST_VERSION_WAIT, agreed).await;
        }
    }
}

/// The version with this number, or the newest.
fn find_version(
    image: &Image,
    access: &Access<'_>,
    number: Option<ConfigRevision>,
) -> Result<Version, Status> {
    let Some(number) = number else {
        let newest = history::versions(image)
            .rev()
            .find_map(|it| access.view(it));
        return newest.ok_or_else(|| Status::not_found("skein: the config has no versions yet"));
    };
    if let Some(version) = history::version(image, number) {
        return access.view(version).ok_or_else(|| {
            Status::not_found(format!(
                "skein: version {number} changed only other namespaces; showing it needs `read` \
                 on their keys, and no other --namespace"
            ))
        });
    }
    history::changes(image, number)?;
    Err(Status::not_found(format!(
        "skein: revision {number} is not a version, because it did not change the config; \
         `skein config history` lists the versions"
    )))
}
