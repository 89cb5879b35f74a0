//! Changes to users, roles and the auth switch.
//!
//! The rules, and the order in which they are checked, are etcd's. A rejected change has no effect.

use super::{Auth, AuthError, Permission, ROOT, Role, TokenKey, User};
use crate::key_range::{KeyRange, RangeEnd};
use crate::legacy::Rules;

/// A change to users or roles, or enabling or disabling auth.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AuthOp {
    /// Enables authentication. Does nothing if it is already enabled.
    Enable {
        /// The key that seals tokens from now on.
        key: TokenKey,
    },
    /// Disables authentication. Does nothing if it is already disabled.
    Disable,
    /// Adds a user without roles.
    AddUser {
        /// Its name.
        name: String,
        /// The password hash, or `None` for a user without a password.
        hash: Option<PasswordHash>,
    },
    /// Removes a user.
    DeleteUser {
        /// Its name.
        name: String,
    },
    /// Sets a user's password.
    ChangePassword {
        /// The user.
        name: String,
        /// The hash of the password.
        hash: PasswordHash,
    },
    /// Grants a role to a user. Does nothing if the user already has it.
    GrantRole {
        /// The user.
        user: String,
        /// The role; `root` need not exist.
        role: String,
    },
    /// Revokes a role from a user.
    RevokeRole {
        /// The user.
        user: String,
        /// The role.
        role: String,
    },
    /// Adds a role without permissions.
    AddRole {
        /// Its name.
        name: String,
    },
    /// Deletes a role, and revokes it from all users.
    DeleteRole {
        /// Its name.
        name: String,
    },
    /// Grants a permission to a role, replacing any permission for exactly the same range.
    GrantPermission {
        /// The role.
        role: String,
        /// The permission.
        permission: Permission,
    },
    /// Revokes a role's permission for exactly this range.
    RevokePermission {
        /// The role.
        role: String,
        /// The range, as it was granted.
        range: KeyRange,
    },
}

/// A password hash. Its `Debug` output is redacted.
#[derive(Clone, PartialEq, Eq)]
pub struct PasswordHash(pub String);

impl std::fmt::Debug for PasswordHash {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Hash")
    }
}

impl AuthOp {
    /// Whether the change could increase memory use.
    pub(crate) fn could_grow(&self) -> bool {
        match self {
            Self::AddUser { .. }
            | Self::ChangePassword { .. }
            | Self::GrantRole { .. }
            | Self::AddRole { .. }
            | Self::GrantPermission { .. } => true,
            Self::Enable { .. }
            | Self::Disable
            | Self::DeleteUser { .. }
            | Self::RevokeRole { .. }
            | Self::DeleteRole { .. }
            | Self::RevokePermission { .. } => false,
        }
    }
}

impl Auth {
    /// Applies a change.
    pub(crate) fn change(&mut self, op: &AuthOp, rules: Rules) -> Result<(), AuthError> {
        match op {
            AuthOp::Enable { key } => self.enable(*key),
            AuthOp::Disable => {
                if self.token_key.take().is_some() {
                    self.revision += 1;
                }
                Ok(())
            }
            AuthOp::AddUser { name, hash } => self.add_user(name, hash.as_ref()),
            AuthOp::DeleteUser { name } => self.delete_user(name),
            AuthOp::ChangePassword { name, hash } => self.change_password(name, hash, rules),
            AuthOp::GrantRole { user, role } => self.grant_role(user, role),
            AuthOp::RevokeRole { user, role } => self.revoke_role(user, role),
            AuthOp::AddRole { name } => self.add_role(name),
            AuthOp::DeleteRole { name } => self.delete_role(name),
            AuthOp::GrantPermission { role, permission } => {
                permission.check_range()?;
                let mut changed = self.role_to_change(role)?;
                changed.set(permission.clone());
                self.replace_role(role, changed);
                Ok(())
            }
            AuthOp::RevokePermission { role, range } => {
                let mut changed = self.role_to_change(role)?;
                let position = changed.position(range);
                let position = position.map_err(|_| AuthError::PermissionNotGranted)?;
                changed.permissions.remove(position);
                self.replace_role(role, changed);
                Ok(())
            }
        }
    }

    fn enable(&mut self, key: TokenKey) -> Result<(), AuthError> {
        if self.is_enabled() {
            return Ok(());
        }
        let root = self.user(ROOT).ok_or(AuthError::RootUserMissing)?;
        if !root.roles.contains(ROOT) {
            return Err(AuthError::RootRoleMissing);
        }
        // As in etcd, enabling auth does not increment the revision, which clients can read.
        self.token_key = Some(key);
        Ok(())
    }

    fn add_user(&mut self, name: &str, hash: Option<&PasswordHash>) -> Result<(), AuthError> {
        if name.is_empty() {
            return Err(AuthError::UserEmpty);
        }
        if self.user(name).is_some() {
            return Err(AuthError::UserExists);
        }
        self.revision += 1;
        let user = User {
            password_hash: hash.map(|hash| hash.0.clone()),
            // A deleted user with the same name may have had tokens.
            tokens_from: self.revision,
            ..User::default()
        };
        self.put_user(name, user);
        Ok(())
    }

    fn delete_user(&mut self, name: &str) -> Result<(), AuthError> {
        if self.is_enabled() && name == ROOT {
            return Err(AuthError::InvalidManagement);
        }
        if !self.remove_user(name) {
            return Err(AuthError::UserNotFound);
        }
        self.revision += 1;
        Ok(())
    }

    fn change_password(
        &mut self,
        name: &str,
        hash: &PasswordHash,
        rules: Rules,
    ) -> Result<(), AuthError> {
        let mut user = self.user_to_change(name)?;
        self.revision += 1;
        if user.password_hash.is_some() || rules.sets_first_passwords {
            user.password_hash = Some(hash.0.clone());
        }
        user.tokens_from = self.revision;
        self.put_user(name, user);
        Ok(())
    }

    fn grant_role(&mut self, name: &str, role: &str) -> Result<(), AuthError> {
        let mut user = self.user_to_change(name)?;
        if role != ROOT && self.role(role).is_none() {
            return Err(AuthError::RoleNotFound);
        }
        if user.roles.insert(role.to_owned()) {
            self.revision += 1;
            self.put_user(name, user);
        }
        Ok(())
    }

    fn revoke_role(&mut self, name: &str, role: &str) -> Result<(), AuthError> {
        if self.is_enabled() && name == ROOT && role == ROOT {
            return Err(AuthError::InvalidManagement);
        }
        let mut user = self.user_to_change(name)?;
        if !user.roles.remove(role) {
            return Err(AuthError::RoleNotGranted);
        }
        self.revision += 1;
        self.put_user(name, user);
        Ok(())
    }

    fn add_role(&mut self, name: &str) -> Result<(), AuthError> {
        if name.is_empty() {
            return Err(AuthError::RoleEmpty);
        }
        if self.role(name).is_some() {
            return Err(AuthError::RoleExists);
        }
        self.revision += 1;
        self.put_role(name, Role::default());
        Ok(())
    }

    fn delete_role(&mut self, name: &str) -> Result<(), AuthError> {
        if self.is_enabled() && name == ROOT {
            return Err(AuthError::InvalidManagement);
        }
        if !self.remove_role(name) {
            return Err(AuthError::RoleNotFound);
        }
        self.revision += 1;
        let holders: Vec<(String, User)> = self
            .users()
            .filter(|(_, user)| user.roles.contains(name))
            .map(|(user_name, user)| (user_name.to_owned(), user.clone()))
            .collect();
        for (user_name, mut user) in holders {
            user.roles.remove(name);
            self.put_user(&user_name, user);
        }
        Ok(())
    }

    fn user_to_change(&self, name: &str) -> Result<User, AuthError> {
        self.user(name).cloned().ok_or(AuthError::UserNotFound)
    }

    fn role_to_change(&self, name: &str) -> Result<Role, AuthError> {
        self.role(name).cloned().ok_or(AuthError::RoleNotFound)
    }

    fn replace_role(&mut self, name: &str, mut role: Role) {
        role.merge();
        self.revision += 1;
        self.put_role(name, role);
    }
}

impl Permission {
    /// Rejects an empty key or an empty range.
    pub(crate) fn check_range(&self) -> Result<(), AuthError> {
        let range = &self.range;
        let empty = matches!(range.end(), RangeEnd::Before(end) if end <= range.start());
        if range.start().is_empty() || empty {
            return Err(AuthError::InvalidManagement);
        }
        Ok(())
    }
}
