//! etcd's `downgrade validate|enable|cancel`: a rolling downgrade to the previous minor version.
//!
//! Enabling it lowers the cluster version immediately, so that newer features are rejected and
//! older nodes can start. The version stays there until no member is newer, or the downgrade is
//! cancelled.

use model::Version;
use store_api::etcdserverpb::downgrade_request::DowngradeAction;
use store_api::{errors, etcdserverpb as pb};
use store_mvcc::{Command, Image, ImageMeta, SetVersionOp};
use tonic::Status;

/// Validates the request and returns its command, which `validate` must not propose.
pub(crate) fn plan(image: &Image, request: &pb::DowngradeRequest) -> Result<Command, Status> {
    let agreed = image
        .meta()
        .version
        .ok_or_else(errors::cluster_version_unavailable)?;
    let action = DowngradeAction::try_from(request.action)
        .map_err(|_| Status::invalid_argument("etcdserver: unknown downgrade action"))?;
    let op = match action {
        DowngradeAction::Validate | DowngradeAction::Enable => {
            let target: Version = request
                .version
                .parse()
                .map_err(|_| errors::wrong_downgrade_version_format())?;
            if agreed.downgrade {
                return Err(errors::downgrade_in_process());
            }
            if agreed.version.previous() != Some(target) {
                return Err(errors::invalid_downgrade_target_version());
            }
            if target < Version::FLOOR {
                return Err(Status::failed_precondition(format!(
                    "skein: this server cannot run at cluster version {target}; first downgrade \
                     every node to {}",
                    Version::FLOOR
                )));
            }
            SetVersionOp {
                version: target,
                downgrade: true,
            }
        }
        DowngradeAction::Cancel if !agreed.downgrade => {
            return Err(errors::no_inflight_downgrade());
        }
        DowngradeAction::Cancel => SetVersionOp {
            version: agreed.version,
            downgrade: false,
        },
    };
    Ok(Command::SetClusterVersion(op))
}

/// The downgrade state for `Status`.
pub(crate) fn info(meta: ImageMeta) -> pb::DowngradeInfo {
    match meta.version {
        Some(agreed) if agreed.downgrade => pb::DowngradeInfo {
            enabled: true,
            target_version: agreed.version.to_string(),
        },
        _ => pb::DowngradeInfo::default(),
    }
}
