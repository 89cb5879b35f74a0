//! Checks the source's roles and users against the store's, which an import never changes.

use super::printable;
use crate::auth::{Auth, ROOT, Role, UNSET_PASSWORD, User};
use crate::command::import::{ImportedRole, ImportedUser};
use crate::error::ImportError;

/// The roles and users to add to `existing`.
pub(super) fn collect(
    roles: &[ImportedRole],
    users: &[ImportedUser],
    existing: &Auth,
) -> Result<Auth, ImportError> {
    let named = |kind: &str, name: &str| format!("the {kind} `{}`", printable(name.as_bytes()));
    let mut added = Auth::default();
    for ImportedRole { name, permissions } in roles {
        if existing.role(name).is_some() {
            return Err(ImportError::Exists(named("role", name)));
        }
        if name.is_empty() || !permissions.iter().all(|it| it.check_range().is_ok()) {
            let role = named("role", name);
            let problem = format!("{role} has no name, or a permission for no keys");
            return Err(ImportError::invalid(problem));
        }
        added.put_role(name, Role::new(permissions.iter().cloned()));
    }
    for ImportedUser { name, roles } in users {
        if existing.user(name).is_some() {
            return Err(ImportError::Exists(named("user", name)));
        }
        let is_known = |role: &String| {
            role == ROOT || added.role(role).is_some() || existing.role(role).is_some()
        };
        if name.is_empty() || !roles.iter().all(is_known) {
            let user = named("user", name);
            let problem = format!("{user} has no name, or an unknown role");
            return Err(ImportError::invalid(problem));
        }
        let user = User {
            password_hash: Some(UNSET_PASSWORD.to_owned()),
            roles: roles.iter().cloned().collect(),
            tokens_from: 0,
        };
        added.put_user(name, user);
    }
    Ok(added)
}
