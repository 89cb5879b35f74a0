//! etcd's auth state: users, roles and whether authentication is enabled.
//!
//! Every change increments the auth revision, and a password change invalidates the user's older
//! tokens. This module only stores password hashes; it never sees or verifies a password.

mod key_set;
mod ops;
mod permissions;

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use imbl::OrdMap;

use self::key_set::KeySet;
use crate::key_range::KeyRange;

pub use self::ops::{AuthOp, PasswordHash};
pub use self::permissions::Caller;
pub(crate) use self::permissions::Privileges;

/// The user that must exist before auth can be enabled, and the role that has all permissions.
pub(crate) const ROOT: &str = "root";

/// A hash that matches no password. Without any hash, a user could never be given a password.
pub(crate) const UNSET_PASSWORD: &str = "!";

/// The auth revision of a new store, as etcd counts.
const FIRST_REVISION: u64 = 1;

/// The approximate memory overhead of a user or role.
const ENTRY_BYTES: usize = 128;

/// An authorization failure, or an invalid change to users and roles. Each maps to an etcd error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum AuthError {
    /// There is no user `root`.
    #[error("root user does not exist: add it first")]
    RootUserMissing,
    /// The user `root` does not have the role `root`.
    #[error("root user does not have root role: grant it first")]
    RootRoleMissing,
    /// The caller is not authenticated, or the name of a new user is empty.
    #[error("user name is empty: authenticate, or specify a name")]
    UserEmpty,
    /// The name of a new user is taken.
    #[error("user name already exists: choose another")]
    UserExists,
    /// There is no such user.
    #[error("user name not found: add the user first")]
    UserNotFound,
    /// The name of a new role is empty.
    #[error("role name is empty: specify a name")]
    RoleEmpty,
    /// The name of a new role is taken.
    #[error("role name already exists: choose another")]
    RoleExists,
    /// There is no such role.
    #[error("role name not found: add the role first")]
    RoleNotFound,
    /// The user does not have the role.
    #[error("role is not granted to the user: nothing to revoke")]
    RoleNotGranted,
    /// The role has no permission for exactly this range.
    #[error(
        "permission is not granted to the role: specify the key and range end exactly as granted"
    )]
    PermissionNotGranted,
    /// The change would lock out all users, or the key range is invalid.
    #[error(
        "invalid auth management: disable auth first, or specify a key and a greater range end"
    )]
    InvalidManagement,
    /// The caller lacks the permission.
    #[error("permission denied: ask a user with the root role to grant the permission")]
    Denied,
    /// The token is stale: the password changed, the user was deleted, or auth was disabled.
    #[error("invalid auth token: authenticate again")]
    InvalidToken,
}

/// What a permission allows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// Reading.
    Read,
    /// Writing.
    Write,
    /// Reading and writing.
    ReadWrite,
}

/// Access to a range of keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Permission {
    /// The kind of access.
    pub access: Access,
    /// The keys that it applies to.
    pub range: KeyRange,
}

/// One user.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct User {
    /// The password hash, or `None` if the user cannot authenticate with a password.
    pub password_hash: Option<String>,
    /// The names of its roles.
    pub roles: BTreeSet<String>,
    /// Tokens issued before this auth revision are invalid.
    pub tokens_from: u64,
}

impl User {
    /// Whether some password authenticates the user. An imported user has none until it is set.
    pub fn has_password(&self) -> bool {
        let hash = self.password_hash.as_deref();
        hash.is_some_and(|hash| hash != UNSET_PASSWORD)
    }
}

impl fmt::Debug for User {
    /// Omits the password hash, to keep it out of logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("User")
            .field("roles", &self.roles)
            .field("tokens_from", &self.tokens_from)
            .finish_non_exhaustive()
    }
}

/// A role: its permissions, ordered by key, and the key sets that they add up to.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Role {
    permissions: Vec<Permission>,
    readable: KeySet,
    writable: KeySet,
}

impl Role {
    /// Creates a role. If two permissions have the same range, the later one wins.
    pub fn new(permissions: impl IntoIterator<Item = Permission>) -> Self {
        let mut role = Self::default();
        for permission in permissions {
            role.set(permission);
        }
        role.merge();
        role
    }

    /// The role's permissions, ordered by key.
    pub fn permissions(&self) -> &[Permission] {
        &self.permissions
    }

    fn position(&self, range: &KeyRange) -> Result<usize, usize> {
        let wanted = range.to_etcd();
        self.permissions
            .binary_search_by(|permission| permission.range.to_etcd().cmp(&wanted))
    }

    fn set(&mut self, permission: Permission) {
        match self.position(&permission.range) {
            Ok(position) => self.permissions[position] = permission,
            Err(position) => self.permissions.insert(position, permission),
        }
    }

    fn merge(&mut self) {
        let keys_with = |wanted: Access| {
            let granting = self.permissions.iter().filter(move |permission| {
                permission.access == wanted || permission.access == Access::ReadWrite
            });
            let mut keys = KeySet::default();
            granting.for_each(|permission| keys.add(&permission.range));
            keys
        };
        (self.readable, self.writable) = (keys_with(Access::Read), keys_with(Access::Write));
    }

    fn bytes(&self) -> usize {
        let keys = self.permissions.iter().map(|permission| {
            let (key, end) = permission.range.to_etcd();
            // Stored once in the list and once in the merged key sets.
            2 * (key.len() + end.len() + size_of::<Permission>())
        });
        keys.sum()
    }
}

/// The key that seals tokens. It is generated when auth is enabled, and replicated to all members.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct TokenKey(pub [u8; 32]);

impl fmt::Debug for TokenKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenKey")
    }
}

/// All users and roles, and whether auth is enabled. Cloning is cheap.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Auth {
    /// `Some` while auth is enabled.
    token_key: Option<TokenKey>,
    revision: u64,
    users: OrdMap<String, Arc<User>>,
    roles: OrdMap<String, Arc<Role>>,
    bytes: u64,
}

impl Default for Auth {
    fn default() -> Self {
        Self::new(None, FIRST_REVISION)
    }
}

impl Auth {
    /// Creates a state with no users or roles. Auth is enabled if `token_key` is set.
    pub fn new(token_key: Option<TokenKey>, revision: u64) -> Self {
        Self {
            token_key,
            revision,
            users: OrdMap::new(),
            roles: OrdMap::new(),
            bytes: 0,
        }
    }

    /// Whether authentication is enabled.
    pub fn is_enabled(&self) -> bool {
        self.token_key.is_some()
    }

    /// The key that seals tokens, or `None` while auth is disabled.
    pub fn token_key(&self) -> Option<TokenKey> {
        self.token_key
    }

    /// The auth revision, which counts changes.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// The user `name`.
    pub fn user(&self, name: &str) -> Option<&User> {
        self.users.get(name).map(|user| &**user)
    }

    /// All users, by name.
    pub fn users(&self) -> impl Iterator<Item = (&str, &User)> {
        self.users.iter().map(|(name, user)| (&**name, &**user))
    }

    /// The role `name`.
    pub fn role(&self, name: &str) -> Option<&Role> {
        self.roles.get(name).map(|role| &**role)
    }

    /// All roles, by name.
    pub fn roles(&self) -> impl Iterator<Item = (&str, &Role)> {
        self.roles.iter().map(|(name, role)| (&**name, &**role))
    }

    /// Inserts or replaces a user.
    pub fn put_user(&mut self, name: &str, user: User) {
        self.bytes += user_bytes(name, &user);
        if let Some(old) = self.users.insert(name.to_owned(), Arc::new(user)) {
            self.bytes -= user_bytes(name, &old);
        }
    }

    /// Gives the user `root` this password and the role `root`, adding the user if needed, and
    /// invalidates all tokens. For offline recovery: no command in the log does this.
    pub fn reset_root_password(&mut self, hash: PasswordHash, key: TokenKey) {
        // Tokens issued after this state was saved have higher revisions, so only a new key revokes
        // them.
        self.token_key = self.token_key.map(|_| key);
        let mut root = self.user(ROOT).cloned().unwrap_or_default();
        self.revision += 1;
        root.password_hash = Some(hash.0);
        root.roles.insert(ROOT.to_owned());
        root.tokens_from = self.revision;
        self.put_user(ROOT, root);
    }

    /// Inserts or replaces a role.
    pub fn put_role(&mut self, name: &str, role: Role) {
        self.bytes += role_bytes(name, &role);
        if let Some(old) = self.roles.insert(name.to_owned(), Arc::new(role)) {
            self.bytes -= role_bytes(name, &old);
        }
    }

    /// Adds the users and roles of `other`, as one change.
    pub(crate) fn add_all(&mut self, other: &Self) {
        if other.users.is_empty() && other.roles.is_empty() {
            return;
        }
        self.revision += 1;
        for (name, role) in other.roles() {
            self.put_role(name, role.clone());
        }
        for (name, user) in other.users() {
            // A deleted user with the same name may have had tokens.
            let user = User {
                tokens_from: self.revision,
                ..user.clone()
            };
            self.put_user(name, user);
        }
    }

    /// The estimated memory of the users and roles.
    pub fn resident_bytes(&self) -> u64 {
        self.bytes
    }

    fn remove_user(&mut self, name: &str) -> bool {
        let removed = self.users.remove(name);
        self.bytes -= removed.as_ref().map_or(0, |user| user_bytes(name, user));
        removed.is_some()
    }

    fn remove_role(&mut self, name: &str) -> bool {
        let removed = self.roles.remove(name);
        self.bytes -= removed.as_ref().map_or(0, |role| role_bytes(name, role));
        removed.is_some()
    }
}

fn user_bytes(name: &str, user: &User) -> u64 {
    let roles: usize = user.roles.iter().map(|role| role.len() + 32).sum();
    let hash = user.password_hash.as_ref().map_or(0, String::len);
    (ENTRY_BYTES + name.len() + hash + roles) as u64
}

fn role_bytes(name: &str, role: &Role) -> u64 {
    (ENTRY_BYTES + name.len() + role.bytes()) as u64
}

#[cfg(test)]
mod tests;
