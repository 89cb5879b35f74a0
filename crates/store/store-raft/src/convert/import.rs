//! Converts the steps and the position of an import to and from protobuf.
//!
//! The log and the snapshots carry these messages as the value of the empty key, which no client
//! can write.

use prost::Message;
use store_api::etcdserverpb as etcd;
use store_api::importpb::{self as pb, step::Action};
use store_api::mvccpb::{self, event::EventType};
use store_api::skeinpb::Row;
use store_mvcc::{
    ImportMeta, ImportOp, ImportStep, ImportedChanges, ImportedLease, ImportedRole, ImportedUser,
    KeyValue,
};

use super::auth::{permission_from_pb, permission_to_pb};
use super::{ConvertError, plain_kv_to_pb};

/// Encodes a step as the put that stands for it in a proposal. `ignore_value` tells it from
/// a put that merely lacks a key.
pub(super) fn step_to_put(op: &ImportOp) -> etcd::PutRequest {
    etcd::PutRequest {
        value: step_to_pb(op).encode_to_vec().into(),
        ignore_value: true,
        ..etcd::PutRequest::default()
    }
}

/// The step that a put stands for, if any. A step that this version does not know is an error.
pub(super) fn step_from_put(put: &etcd::PutRequest) -> Result<Option<ImportOp>, ConvertError> {
    if !put.key.is_empty() || !put.ignore_value {
        return Ok(None);
    }
    let step = pb::Step::decode(put.value.clone());
    let step = step.map_err(|_| ConvertError::Unknown("import step"))?;
    import_step_from_pb(step).map(Some)
}

fn step_to_pb(op: &ImportOp) -> pb::Step {
    let action = match &op.step {
        &ImportStep::Begin {
            source_id,
            base_revision,
        } => Action::Begin(pb::Begin {
            source_id,
            base_revision,
        }),
        &ImportStep::Resume { source_id } => Action::Resume(pb::Resume { source_id }),
        ImportStep::Keys(kvs) => Action::Keys(pb::Keys {
            kvs: kvs.iter().cloned().map(plain_kv_to_pb).collect(),
        }),
        ImportStep::Changes(changes) => Action::Changes(pb::Changes {
            after: changes.after,
            events: changes.events.iter().map(event_to_pb).collect(),
            through: changes.through,
        }),
        ImportStep::Leases { leases, removed } => {
            let lease = |&ImportedLease { id, ttl, remaining }| pb::Lease { id, ttl, remaining };
            Action::Leases(pb::Leases {
                leases: leases.iter().map(lease).collect(),
                removed: removed.clone(),
            })
        }
        ImportStep::Accounts { roles, users } => {
            let role = |role: &ImportedRole| pb::Role {
                name: role.name.clone(),
                permissions: role.permissions.iter().map(permission_to_pb).collect(),
            };
            let user = |ImportedUser { name, roles }| pb::User { name, roles };
            Action::Accounts(pb::Accounts {
                roles: roles.iter().map(role).collect(),
                users: users.iter().cloned().map(user).collect(),
            })
        }
        &ImportStep::Finish { revision } => Action::Finish(pb::Finish { revision }),
        ImportStep::Abort => Action::Abort(pb::Abort {}),
    };
    pb::Step {
        session: op.session,
        action: Some(action),
    }
}

/// Decodes a step of an import. Keys and values share the message's buffers.
pub fn import_step_from_pb(request: pb::Step) -> Result<ImportOp, ConvertError> {
    let step = match request.action.ok_or(ConvertError::Unknown("import step"))? {
        Action::Begin(begin) => ImportStep::Begin {
            source_id: begin.source_id,
            base_revision: begin.base_revision,
        },
        Action::Resume(pb::Resume { source_id }) => ImportStep::Resume { source_id },
        Action::Keys(keys) => ImportStep::Keys(keys.kvs.into_iter().map(kv_from_pb).collect()),
        Action::Changes(changes) => {
            let events = changes.events.into_iter().map(event_from_pb);
            ImportStep::Changes(ImportedChanges {
                after: changes.after,
                events: events.collect::<Result<_, _>>()?,
                through: changes.through,
            })
        }
        Action::Leases(pb::Leases { leases, removed }) => {
            let lease = |pb::Lease { id, ttl, remaining }| ImportedLease { id, ttl, remaining };
            let leases = leases.into_iter().map(lease).collect();
            ImportStep::Leases { leases, removed }
        }
        Action::Accounts(pb::Accounts { roles, users }) => {
            let roles = roles.into_iter().map(role_from_pb);
            let user = |pb::User { name, roles }| ImportedUser { name, roles };
            ImportStep::Accounts {
                roles: roles.collect::<Result<_, _>>()?,
                users: users.into_iter().map(user).collect(),
            }
        }
        Action::Finish(pb::Finish { revision }) => ImportStep::Finish { revision },
        Action::Abort(pb::Abort {}) => ImportStep::Abort,
    };
    let session = request.session;
    Ok(ImportOp { session, step })
}

fn role_from_pb(role: pb::Role) -> Result<ImportedRole, ConvertError> {
    let permissions = role.permissions.into_iter().map(permission_from_pb);
    Ok(ImportedRole {
        name: role.name,
        permissions: permissions.collect::<Result<_, _>>()?,
    })
}

pub(super) fn kv_from_pb(kv: mvccpb::KeyValue) -> KeyValue {
    KeyValue {
        key: kv.key,
        value: kv.value,
        create_revision: kv.create_revision,
        mod_revision: kv.mod_revision,
        version: kv.version,
        lease: kv.lease,
        sub: 0,
    }
}

fn event_to_pb(kv: &KeyValue) -> mvccpb::Event {
    let kind = match kv.is_tombstone() {
        true => EventType::Delete,
        false => EventType::Put,
    };
    mvccpb::Event {
        r#type: kind.into(),
        kv: Some(plain_kv_to_pb(kv.clone())),
        prev_kv: None,
    }
}

fn event_from_pb(event: mvccpb::Event) -> Result<KeyValue, ConvertError> {
    let kv = kv_from_pb(event.kv.ok_or(ConvertError::Unknown("key-value"))?);
    match EventType::try_from(event.r#type) {
        Ok(EventType::Put) if kv.is_tombstone() => Err(ConvertError::Unknown("key version")),
        Ok(EventType::Put) => Ok(kv),
        Ok(EventType::Delete) => Ok(KeyValue {
            key: kv.key,
            mod_revision: kv.mod_revision,
            ..KeyValue::default()
        }),
        Err(_) => Err(ConvertError::Unknown("event type")),
    }
}

/// Encodes the position of an import, without the figures that derive from its copy.
pub fn import_meta_to_pb(meta: ImportMeta) -> pb::Progress {
    pb::Progress {
        session: meta.session,
        source_id: meta.source_id,
        base_revision: meta.base_revision,
        revision: meta.revision,
        following: meta.is_following,
        ..pb::Progress::default()
    }
}

/// The row of a snapshot after which the records of an import's copy follow.
pub(crate) fn meta_to_row(meta: ImportMeta) -> Row {
    let kv = mvccpb::KeyValue {
        value: import_meta_to_pb(meta).encode_to_vec().into(),
        ..mvccpb::KeyValue::default()
    };
    Row {
        kv: Some(kv),
        sub: 0,
    }
}

/// The inverse of [`meta_to_row`], or `None` for an ordinary row.
pub(crate) fn meta_from_row(row: &Row) -> Result<Option<ImportMeta>, ConvertError> {
    let Some(kv) = row.kv.as_ref().filter(|kv| kv.key.is_empty()) else {
        return Ok(None);
    };
    let progress = pb::Progress::decode(kv.value.clone());
    let progress = progress.map_err(|_| ConvertError::Unknown("import position"))?;
    Ok(Some(ImportMeta {
        session: progress.session,
        source_id: progress.source_id,
        base_revision: progress.base_revision,
        revision: progress.revision,
        is_following: progress.following,
    }))
}
