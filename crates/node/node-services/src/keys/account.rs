//! The etcd user of a service, and its role of the same name.
//!
//! They are ordinary ones, so every version of the state machine enforces the prefix alike. Config
//! chooses only the name, and no client of an earlier release could write below that prefix.

use model::SERVICE_KEYS_PREFIX;
use node_base::audit::AuditLog;
use proxy_config::compiled::ResourceName;
use serde_json::json;
use store_mvcc::{Access, Auth, AuthOp, Caller, Command, KeyRange, Permission};
use store_server::{LeaderDeadline, SERVICE_USER_PREFIX, StoreServer};
use tonic::{Code, Status};

/// The prefix of the service's keys.
pub(crate) fn prefix(service: &ResourceName) -> String {
    format!(
        "{SERVICE_KEYS_PREFIX}{}/{}/",
        service.namespace, service.name
    )
}

pub(super) fn name(service: &ResourceName) -> String {
    format!(
        "{SERVICE_USER_PREFIX}{}/{}",
        service.namespace, service.name
    )
}

/// The error for a Service that has not opted in.
pub(crate) fn disabled(service: &ResourceName) -> Status {
    Status::permission_denied(format!(
        "skein: the Service `{service}` has no access to the store; set `keys: true` on it"
    ))
}

/// Creates what is missing. Once the user has its role, the permissions are the operator's.
pub(super) async fn ensure(
    server: &StoreServer,
    service: &ResourceName,
    audit: &AuditLog,
    deadline: LeaderDeadline,
) -> Result<(), Status> {
    if missing_steps(server.store().image().auth(), service).is_empty() {
        return Ok(());
    }
    let image = server.linearizable_image(deadline).await?;
    let (writer, root) = (server.writer(), Caller::certified("root"));
    for op in missing_steps(image.auth(), service) {
        let is_last = matches!(op, AuthOp::GrantRole { .. });
        match writer.submit(&root, Command::Auth(op), deadline).await {
            Ok(_) if is_last => audit.record("AddServiceUser", json!({ "user": name(service) })),
            // A concurrent call may have added the same user or role.
            Err(status) if status.code() != Code::FailedPrecondition => return Err(status),
            _ => {}
        }
    }
    server.linearizable_image(deadline).await.map(drop)
}

fn missing_steps(auth: &Auth, service: &ResourceName) -> Vec<AuthOp> {
    let (name, mut steps) = (name(service), Vec::new());
    let (user, role) = (auth.user(&name), auth.role(&name));
    if user.is_some_and(|user| user.roles.contains(&name)) {
        return steps;
    }
    if role.is_none() {
        steps.push(AuthOp::AddRole { name: name.clone() });
    }
    let range = KeyRange::prefix(prefix(service));
    if role.is_none_or(|role| role.permissions().iter().all(|it| it.range != range)) {
        let (role, access) = (name.clone(), Access::ReadWrite);
        let permission = Permission { access, range };
        steps.push(AuthOp::GrantPermission { role, permission });
    }
    if user.is_none() {
        let name = name.clone();
        steps.push(AuthOp::AddUser { name, hash: None });
    }
    let (user, role) = (name.clone(), name);
    steps.push(AuthOp::GrantRole { user, role });
    steps
}
