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

/// What makes the account match `declared`, which is `None` for `keys: true`.
///
/// Skein grants the service's own keys when `keys: true` begins, and revokes them when a prefix
/// replaces it. In between they are the administrator's. The steps may be interrupted anywhere, so
/// the second role exists before that grant is revoked, and the user has it only afterwards.
pub(super) fn missing_steps(
    auth: &Auth,
    service: &ResourceName,
    declared: Option<&KeysHome>,
) -> Vec<AuthOp> {
    let (user, mirror, mut steps) = (name(service), prefix_role(service), Vec::new());
    let has_role = |role: &String| auth.user(&user).is_some_and(|it| it.roles.contains(role));
    let permissions = |role: &str| auth.role(role).map_or(&[][..], |it| it.permissions());
    let grant = |role: &String, permission: &Permission| AuthOp::GrantPermission {
        role: role.clone(),
        permission: permission.clone(),
    };
    let revoke = |role: &String, permission: &Permission| AuthOp::RevokePermission {
        role: role.clone(),
        range: permission.range.clone(),
    };
    let give = |role: &String| AuthOp::GrantRole {
        user: user.clone(),
        role: role.clone(),
    };
    let own = permission(&KeysHome::own(service));
    let (is_new, has_mirror) = (!has_role(&user), auth.role(&mirror).is_some());
    if is_new && auth.role(&user).is_none() {
        steps.push(AuthOp::AddRole { name: user.clone() });
    }
    if auth.user(&user).is_none() {
        let name = user.clone();
        steps.push(AuthOp::AddUser { name, hash: None });
    }
    if let Some(wanted) = declared.map(permission) {
        if !has_mirror {
            let name = mirror.clone();
            steps.push(AuthOp::AddRole { name });
        }
        // Granting first lets the calls continue that both prefixes allow.
        if !permissions(&mirror).contains(&wanted) {
            steps.push(grant(&mirror, &wanted));
        }
        let others = (permissions(&mirror).iter()).filter(|it| it.range != wanted.range);
        steps.extend(others.map(|it| revoke(&mirror, it)));
        if !has_role(&mirror) {
            let has_own = permissions(&user).contains(&own);
            steps.extend(has_own.then(|| revoke(&user, &own)));
            steps.push(give(&mirror));
        }
    } else {
        if has_role(&mirror) {
            let (user, role) = (user.clone(), mirror.clone());
            steps.push(AuthOp::RevokeRole { user, role });
        }
        if (is_new || has_mirror) && permissions(&user).iter().all(|it| it.range != own.range) {
            steps.push(grant(&user, &own));
        }
        steps.extend(has_mirror.then_some(AuthOp::DeleteRole { name: mirror }));
    }
    steps.extend(is_new.then(|| give(&user)));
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

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use store_mvcc::{DeleteOp, Machine, PasswordHash, Proposal, TokenKey};

    use super::*;

    const OWN: &str = "/skein/keys/default/shop/";
    const PREFIXES: [&str; 4] = ["shop/", "shop/db/", "blog/", OWN];

    fn shop() -> ResourceName {
        ResourceName {
            namespace: "default".into(),
            name: "shop".into(),
        }
    }

    fn apply(machine: &mut Machine, op: AuthOp) {
        let proposal = Proposal {
            caller: Caller::Internal,
            ..Proposal::new(Command::Auth(op))
        };
        machine.apply(&proposal).result.unwrap();
    }

    fn with_authentication() -> Machine {
        let (mut machine, root) = (Machine::new(), || "root".to_owned());
        let (hash, key) = (Some(PasswordHash("-".into())), TokenKey([7; 32]));
        apply(&mut machine, AuthOp::AddUser { name: root(), hash });
        let (user, role) = (root(), root());
        apply(&mut machine, AuthOp::GrantRole { user, role });
        apply(&mut machine, AuthOp::Enable { key });
        machine
    }

    /// Takes at most `limit` steps.
    fn update(machine: &mut Machine, declared: Option<&KeysHome>, limit: usize) {
        let steps = missing_steps(machine.image().auth(), &shop(), declared);
        for op in steps.into_iter().take(limit) {
            apply(machine, op);
        }
    }

    /// Whether the service may read and write the keys of `prefix`.
    fn access(machine: &Machine, prefix: &'static str) -> [bool; 2] {
        let (image, caller) = (machine.image(), Caller::certified(&name(&shop())));
        let range = KeyRange::prefix(prefix);
        let reads = image.auth().check_read(&caller, &range);
        let writes = image.check_command(&caller, &Command::Delete(DeleteOp::new(range)));
        [reads.is_ok(), writes.is_ok()]
    }

    fn declared() -> impl Strategy<Value = Option<KeysHome>> {
        let parts = (prop::sample::select(&PREFIXES[..]), any::<bool>());
        prop::option::of(parts.prop_map(|(prefix, is_writable)| KeysHome {
            prefix: prefix.to_owned(),
            is_writable,
        }))
    }

    proptest! {
        #[test]
        fn the_account_has_exactly_the_last_keys_whatever_was_interrupted(
            earlier in prop::collection::vec((declared(), 0..8_usize), 0..6),
            last in declared(),
        ) {
            let mut machine = with_authentication();
            for (declared, limit) in earlier {
                update(&mut machine, declared.as_ref(), limit);
            }
            update(&mut machine, last.as_ref(), usize::MAX);
            prop_assert!(missing_steps(machine.image().auth(), &shop(), last.as_ref()).is_empty());
            let home = last.unwrap_or_else(|| KeysHome::own(&shop()));
            for prefix in PREFIXES {
                let reads = prefix.starts_with(&home.prefix);
                let expected = [reads, reads && home.is_writable];
                prop_assert_eq!(access(&machine, prefix), expected, "{}", prefix);
            }
        }
    }

    #[test]
    fn an_administrators_grants_outlast_a_prefix() {
        let mut machine = with_authentication();
        update(&mut machine, None, usize::MAX);
        let home = |prefix: &str| KeysHome {
            prefix: prefix.to_owned(),
            is_writable: false,
        };
        for prefix in [OWN, "shop/"] {
            let (role, permission) = (name(&shop()), permission(&home(prefix)));
            apply(&mut machine, AuthOp::GrantPermission { role, permission });
        }
        for declared in [Some(home("shop/")), Some(home("blog/")), None] {
            update(&mut machine, declared.as_ref(), usize::MAX);
            assert_eq!(
                [OWN, "shop/"].map(|it| access(&machine, it)),
                [[true, false]; 2]
            );
        }
    }
}
