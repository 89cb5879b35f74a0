//! The etcd user of a service, and its roles.
//!
//! They are ordinary ones, so every version of the state machine enforces them alike. The role with
//! the user's name is the administrator's. A second role mirrors the Service's `keys.prefix`. The user
//! has no password, so only relayed calls use it, and each of those first brings that role up to date.

use model::SERVICE_PREFIX_ROLE;
use node_base::audit::AuditLog;
use proxy_config::compiled::{KeysHome, ResourceName};
use serde_json::json;
use store_mvcc::{Access, Auth, AuthOp, Caller, Command, KeyRange, Permission};
use store_server::{LeaderDeadline, SERVICE_USER_PREFIX, StoreServer};
use tonic::{Code, Status};

pub(super) fn name(service: &ResourceName) -> String {
    let ResourceName { namespace, name } = service;
    format!("{SERVICE_USER_PREFIX}{namespace}/{name}")
}

fn prefix_role(service: &ResourceName) -> String {
    let ResourceName { namespace, name } = service;
    format!("{SERVICE_PREFIX_ROLE}{namespace}/{name}")
}

/// The error for a Service that has not opted in.
pub(crate) fn disabled(service: &ResourceName) -> Status {
    Status::permission_denied(format!(
        "skein: the Service `{service}` has no access to the store; set `keys: true` on it, or a \
         prefix such as `keys: {{ prefix: {}/ }}`",
        service.name
    ))
}

/// Writes the steps that [`missing_steps`] has planned.
pub(super) async fn submit(
    server: &StoreServer,
    service: &ResourceName,
    steps: Vec<AuthOp>,
    audit: &AuditLog,
    deadline: LeaderDeadline,
) -> Result<(), Status> {
    let (writer, root, user) = (server.writer(), Caller::certified("root"), name(service));
    for op in steps {
        let is_new_user = matches!(&op, AuthOp::GrantRole { role, .. } if *role == user);
        match writer.submit(&root, Command::Auth(op), deadline).await {
            Ok(_) if is_new_user => audit.record("AddServiceUser", json!({ "user": user })),
            // A concurrent call may have taken the same step.
            Err(status) if status.code() != Code::FailedPrecondition => return Err(status),
            _ => {}
        }
    }
    Ok(())
}

/// What makes the account match `declared`, which is `None` for `keys: true`. The steps may be
/// interrupted anywhere: the last one of each change marks it as done.
pub(super) fn missing_steps(
    auth: &Auth,
    service: &ResourceName,
    declared: Option<&KeysHome>,
) -> Vec<AuthOp> {
    let (name, mirror, mut steps) = (name(service), prefix_role(service), Vec::new());
    let has_role = |role: &String| auth.user(&name).is_some_and(|it| it.roles.contains(role));
    let permissions = |role: &str| auth.role(role).into_iter().flat_map(|it| it.permissions());
    let (is_new, has_mirror) = (!has_role(&name), auth.role(&mirror).is_some());
    if is_new && auth.role(&name).is_none() {
        steps.push(AuthOp::AddRole { name: name.clone() });
    }
    // Skein grants this when `keys: true` begins, and revokes it when a prefix replaces that.
    let own = || permission(&KeysHome::own(service));
    if declared.is_none() && (is_new || has_mirror) {
        let (role, permission) = (name.clone(), own());
        if permissions(&name).all(|it| it.range != permission.range) {
            steps.push(AuthOp::GrantPermission { role, permission });
        }
    }
    if declared.is_some() && !has_mirror && permissions(&name).any(|it| *it == own()) {
        let (role, range) = (name.clone(), own().range);
        steps.push(AuthOp::RevokePermission { role, range });
    }
    if auth.user(&name).is_none() {
        let name = name.clone();
        steps.push(AuthOp::AddUser { name, hash: None });
    }
    if is_new {
        let (user, role) = (name.clone(), name.clone());
        steps.push(AuthOp::GrantRole { user, role });
    }
    let Some(wanted) = declared.map(permission) else {
        steps.extend(has_mirror.then_some(AuthOp::DeleteRole { name: mirror }));
        return steps;
    };
    if !has_mirror {
        let name = mirror.clone();
        steps.push(AuthOp::AddRole { name });
    }
    // Granting first lets the calls continue that both prefixes allow.
    if permissions(&mirror).all(|it| *it != wanted) {
        let (role, permission) = (mirror.clone(), wanted.clone());
        steps.push(AuthOp::GrantPermission { role, permission });
    }
    for other in permissions(&mirror).filter(|it| it.range != wanted.range) {
        let (role, range) = (mirror.clone(), other.range.clone());
        steps.push(AuthOp::RevokePermission { role, range });
    }
    if !has_role(&mirror) {
        let (user, role) = (name, mirror);
        steps.push(AuthOp::GrantRole { user, role });
    }
    steps
}

fn permission(home: &KeysHome) -> Permission {
    Permission {
        access: if home.is_writable {
            Access::ReadWrite
        } else {
            Access::Read
        },
        range: KeyRange::prefix(home.prefix.clone()),
    }
}
