//! Converts versions to their protobuf form.

use control_api::{change as pb, v1};
use node_config::history::{Origin, Version};
use proxy_config::ResourceId;

use crate::control::plan::{action, reference};

pub(super) fn version(version: Version) -> pb::Version {
    let origin = match version.origin {
        Origin::Write | Origin::Migration => pb::Origin::Unspecified,
        Origin::Staged => pb::Origin::Staged,
        Origin::AllNow => pb::Origin::AllNow,
        Origin::Rollback => pb::Origin::Rollback,
        Origin::Revert => pb::Origin::Revert,
    };
    let resources = version.resources.iter().map(|resource| v1::Change {
        resource: ResourceId::from_key(&resource.key).as_ref().map(reference),
        action: action(resource.action).into(),
        ..v1::Change::default()
    });
    pb::Version {
        number: version.number.0,
        time_ms: version.time_ms,
        resources: resources.collect(),
        resource_count: count(version.resource_count),
        author: version.author.name,
        author_verified: version.author.verified,
        message: version.message,
        origin: origin.into(),
        restored_version: version.restored.unwrap_or_default().0,
        reason: version.reason,
    }
}

pub(super) fn count(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}
