//! Reads etcd's roles and users, and decides which of them the store gets.
//!
//! In Skein, access to `/skein/` controls the proxies, and the role root controls the mesh. An
//! import grants neither to an application, and changes no role or user that the store has.

use std::collections::BTreeMap;

use bytes::Bytes;
use model::RESERVED_PREFIX;
use store_api::authpb::Permission;
use store_api::authpb::permission::Type;
use store_api::etcdserverpb as pb;
use store_api::importpb::{Accounts, Role, User};
use store_client::{Client, ClientError, prefix_end};

use super::source::{UNBOUNDED, is_reserved};

/// The name of the built-in role, and of the user that must have it.
const ROOT: &str = "root";
/// The role of viewer logins in a mesh from `skein init`.
const VIEWER: &str = "skein-viewer";

/// The names of a store's roles and users.
pub(super) struct Names {
    roles: Vec<String>,
    users: Vec<String>,
}

pub(super) async fn names(client: &Client) -> Result<Names, ClientError> {
    Ok(Names {
        roles: client.role_list(pb::AuthRoleListRequest {}).await?.roles,
        users: client.user_list(pb::AuthUserListRequest {}).await?.users,
    })
}

/// Reads all users, and all roles except root.
pub(super) async fn read(client: &Client) -> Result<Accounts, ClientError> {
    let names = names(client).await?;
    let mut accounts = Accounts::default();
    for name in names.roles.into_iter().filter(|name| name != ROOT) {
        let request = pb::AuthRoleGetRequest { role: name.clone() };
        let permissions = client.role_get(request).await?.perm;
        accounts.roles.push(Role { name, permissions });
    }
    for name in names.users {
        let request = pb::AuthUserGetRequest { name: name.clone() };
        let roles = client.user_get(request).await?.roles;
        accounts.users.push(User { name, roles });
    }
    Ok(accounts)
}

/// Returns a warning if the store's viewer logins can read keys outside `/skein/`.
pub(super) async fn viewer_warning(
    client: &Client,
    existing: &Names,
) -> Result<Option<String>, ClientError> {
    if !existing.roles.iter().any(|name| name == VIEWER) {
        return Ok(None);
    }
    let role = VIEWER.to_owned();
    let permissions = client.role_get(pb::AuthRoleGetRequest { role }).await?.perm;
    Ok((!without_reserved(&permissions).is_empty()).then(|| {
        format!(
            "every viewer login can read imported keys; to prevent that, limit the role \
             `{VIEWER}` to {RESERVED_PREFIX}, as in docs/migrate/etcd.md"
        )
    }))
}

/// Returns what to add to a store that has `existing`, with a warning for each difference.
pub(super) fn select(etcd: Accounts, existing: &Names, warnings: &mut Vec<String>) -> Accounts {
    let mut selected = Accounts::default();
    for mut role in etcd.roles {
        let name = &role.name;
        if existing.roles.contains(name) {
            warnings.push(format!(
                "role `{name}` was not imported, because the store has a role of that name"
            ));
            continue;
        }
        let count = role.permissions.len();
        role.permissions = role.permissions.into_iter().filter_map(non_empty).collect();
        if role.permissions.len() < count {
            warnings.push(format!(
                "role `{name}` has permissions that cover no keys; they were not imported"
            ));
        }
        if role.permissions.iter().any(covers_reserved) {
            warnings.push(format!(
                "role `{name}` does not get access to {RESERVED_PREFIX}, so its requests for a \
                 range that includes those keys are denied; to allow them, use `skein role \
                 grant-permission`"
            ));
            role.permissions = without_reserved(&role.permissions);
        }
        selected.roles.push(role);
    }
    for User { name, roles } in etcd.users {
        if existing.users.contains(&name) {
            let remedy = match name.as_str() {
                ROOT => "; set its password with `skein user passwd root`",
                _ => "",
            };
            warnings.push(format!(
                "user `{name}` was not imported, because the store has a user of that name{remedy}"
            ));
            continue;
        }
        let is_granted = |role: &String| {
            (name == ROOT && role == ROOT) || selected.roles.iter().any(|it| it.name == *role)
        };
        let (roles, withheld): (Vec<_>, Vec<_>) = roles.into_iter().partition(is_granted);
        warnings.extend(withheld.iter().map(|role| {
            let reason = match role.as_str() {
                ROOT => "also controls the mesh",
                _ => "was not imported",
            };
            format!(
                "user `{name}` does not get the role `{role}`, which {reason}; to grant it, use \
                 `skein user grant-role`"
            )
        }));
        selected.users.push(User { name, roles });
    }
    selected
}

/// The permission in a form that the store accepts, or `None` if it covers no keys. etcd 3.4
/// accepts any range.
fn non_empty(mut permission: Permission) -> Option<Permission> {
    if permission.range_end.is_empty() {
        return (!permission.key.is_empty()).then_some(permission);
    }
    if permission.key.is_empty() {
        permission.key = UNBOUNDED;
    }
    extends_beyond(&permission, &permission.key).then_some(permission)
}

fn reserved_end() -> Bytes {
    prefix_end(RESERVED_PREFIX.as_bytes())
}

/// Whether the permission's range includes keys after `key`.
fn extends_beyond(permission: &Permission, key: &[u8]) -> bool {
    permission.range_end == UNBOUNDED || *permission.range_end > *key
}

fn covers_reserved(permission: &Permission) -> bool {
    is_reserved(&permission.key)
        || (permission.key < reserved_end()
            && extends_beyond(permission, RESERVED_PREFIX.as_bytes()))
}

/// The same permissions, except on `/skein/`. A role has only one permission for each range.
fn without_reserved(permissions: &[Permission]) -> Vec<Permission> {
    let mut ranges = BTreeMap::new();
    for permission in permissions {
        let mut add = |key: Bytes, range_end: Bytes| {
            let access = ranges.entry((key, range_end));
            let access = access.or_insert(permission.perm_type);
            if *access != permission.perm_type {
                *access = Type::Readwrite.into();
            }
        };
        if !covers_reserved(permission) {
            add(permission.key.clone(), permission.range_end.clone());
            continue;
        }
        if !is_reserved(&permission.key) {
            add(permission.key.clone(), RESERVED_PREFIX.into());
        }
        if extends_beyond(permission, &reserved_end()) {
            add(reserved_end(), permission.range_end.clone());
        }
    }
    let permission = |((key, range_end), perm_type)| Permission {
        perm_type,
        key,
        range_end,
    };
    ranges.into_iter().map(permission).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEYS: [&str; 10] = [
        "\0", "/", "/skein", "/skein/", "/skein/a", "/skein/b", "/skein0", "/t", "0", "z",
    ];

    fn permission(access: Type, key: &'static str, range_end: &'static str) -> Permission {
        Permission {
            perm_type: access.into(),
            key: key.into(),
            range_end: range_end.into(),
        }
    }

    fn allows(permissions: &[Permission], access: Type, key: &str) -> bool {
        permissions.iter().any(|it| {
            let is_in_range = match &*it.range_end {
                b"" => it.key == key,
                b"\0" => it.key <= key,
                _ => it.key <= key && it.range_end > key,
            };
            is_in_range && [access, Type::Readwrite].contains(&it.perm_type())
        })
    }

    #[test]
    fn permissions_lose_the_reserved_keys_and_nothing_else() {
        let mut ranges = Vec::new();
        for (index, key) in KEYS.into_iter().enumerate() {
            let ends = KEYS[index + 1..].iter().chain(&["", "\0"]);
            ranges.extend(ends.map(|end| (key, *end)));
        }
        for (read, write) in ranges
            .iter()
            .flat_map(|a| ranges.iter().map(move |b| (a, b)))
        {
            let original = [
                permission(Type::Read, read.0, read.1),
                permission(Type::Write, write.0, write.1),
            ];
            let imported = without_reserved(&original);
            for key in KEYS {
                for access in [Type::Read, Type::Write] {
                    assert_eq!(
                        allows(&imported, access, key),
                        allows(&original, access, key) && !is_reserved(key.as_bytes()),
                        "{access:?} {key:?} with {original:?}"
                    );
                }
            }
        }
    }

    #[test]
    fn permissions_for_no_keys_are_dropped_with_a_warning() {
        let accounts = |ranges: &[(&'static str, &'static str)]| {
            let read = |&(key, range_end)| permission(Type::Read, key, range_end);
            let role = Role {
                name: "odd".into(),
                permissions: ranges.iter().map(read).collect(),
            };
            Accounts {
                roles: vec![role],
                users: Vec::new(),
            }
        };
        let etcd = accounts(&[("/z", "/a"), ("", ""), ("a", "a"), ("", "/b"), ("k", "")]);
        let existing = Names {
            roles: Vec::new(),
            users: Vec::new(),
        };
        let mut warnings = Vec::new();
        let selected = select(etcd, &existing, &mut warnings);
        assert_eq!(selected, accounts(&[("\0", "/b"), ("k", "")]));
        assert_eq!(warnings.len(), 1, "{warnings:?}");
    }

    #[test]
    fn no_user_gains_a_role_of_the_store() {
        let role = |name: &str| Role {
            name: name.into(),
            permissions: vec![permission(Type::Read, "/app/", "/app0")],
        };
        let user = |name: &str, roles: &[&str]| User {
            name: name.into(),
            roles: roles.iter().map(|&role| role.into()).collect(),
        };
        let etcd = Accounts {
            roles: vec![role("app"), role("ops")],
            users: vec![
                user("ann", &["app", "ops", "root"]),
                user("bob", &["app"]),
                user("root", &["root"]),
            ],
        };
        let existing = Names {
            roles: vec!["ops".into()],
            users: vec!["bob".into()],
        };
        let mut warnings = Vec::new();
        let selected = select(etcd, &existing, &mut warnings);
        assert_eq!(selected.roles, [role("app")]);
        assert_eq!(
            selected.users,
            [user("ann", &["app"]), user("root", &["root"])]
        );
        assert_eq!(warnings.len(), 4, "{warnings:?}");
    }
}
