//! Resolves a caller's permissions and checks them against key ranges.
//!
//! Tokens and certificates are not checked here: the code that creates a [`Caller`] has done that.

use bytes::Bytes;

use super::key_set::{KeySet, SpanEnd, cover, covered_until};
use super::{Access, Auth, AuthError, ROOT, Role, User};
use crate::key_range::KeyRange;
use crate::lease::Leases;

/// The identity that a request runs as.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Caller {
    /// An unauthenticated client.
    #[default]
    Anonymous,
    /// An authenticated user.
    User {
        /// The user's name.
        name: String,
        /// The auth revision at which the password was verified.
        revision: u64,
    },
    /// Skein itself, maintaining the store.
    Internal,
}

impl Caller {
    /// The user named by a verified client certificate. A certificate does not depend on the
    /// password, so no password change invalidates it.
    pub fn certified(name: &str) -> Self {
        Self::User {
            name: name.to_owned(),
            revision: u64::MAX,
        }
    }
}

/// What a caller is allowed to do.
pub(crate) enum Privileges<'a> {
    All,
    OfUser(&'a Auth, &'a User),
}

impl Auth {
    /// Resolves the caller's privileges.
    pub(crate) fn privileges(&self, caller: &Caller) -> Result<Privileges<'_>, AuthError> {
        if !self.is_enabled() {
            return Ok(Privileges::All);
        }
        let (name, revision) = match caller {
            Caller::Internal => return Ok(Privileges::All),
            Caller::Anonymous => return Err(AuthError::UserEmpty),
            Caller::User { name, revision } => (name, *revision),
        };
        let user = self.user(name).ok_or(AuthError::InvalidToken)?;
        if revision < user.tokens_from {
            return Err(AuthError::InvalidToken);
        }
        if user.roles.contains(ROOT) {
            return Ok(Privileges::All);
        }
        Ok(Privileges::OfUser(self, user))
    }

    /// Checks that the caller is authenticated, if auth is enabled.
    ///
    /// # Errors
    /// [`AuthError::UserEmpty`] or [`AuthError::InvalidToken`].
    pub fn check_user(&self, caller: &Caller) -> Result<(), AuthError> {
        self.privileges(caller).map(drop)
    }

    /// Checks that the caller has all permissions.
    ///
    /// # Errors
    /// Those of [`Auth::check_user`], or [`AuthError::Denied`].
    pub fn check_root(&self, caller: &Caller) -> Result<(), AuthError> {
        self.privileges(caller)?.require_all()
    }

    /// Checks that the caller may read every key in `range`.
    ///
    /// # Errors
    /// See [`Auth::check_root`].
    pub fn check_read(&self, caller: &Caller, range: &KeyRange) -> Result<(), AuthError> {
        self.privileges(caller)?.require_read(range)
    }

    /// Whether the caller may write at least one key in `range`.
    pub fn may_write_within(&self, caller: &Caller, range: &KeyRange) -> bool {
        match self.privileges(caller) {
            Ok(Privileges::All) => true,
            Ok(Privileges::OfUser(_, user)) => {
                let roles = user.roles.iter().filter_map(|name| self.role(name));
                (roles.flat_map(Role::permissions))
                    .any(|it| it.access != Access::Read && it.range.intersects(range))
            }
            Err(_) => false,
        }
    }

    /// Checks that the caller may view `user`: it must be that user, or have the root role.
    ///
    /// # Errors
    /// See [`Auth::check_root`].
    pub fn check_see_user(&self, caller: &Caller, user: &str) -> Result<(), AuthError> {
        let is_self = matches!(caller, Caller::User { name, .. } if name == user);
        let privileges = self.privileges(caller)?;
        if is_self {
            Ok(())
        } else {
            privileges.require_all()
        }
    }

    /// Checks that the caller may view `role`: it must have that role, or the root role.
    ///
    /// # Errors
    /// See [`Auth::check_root`].
    pub fn check_see_role(&self, caller: &Caller, role: &str) -> Result<(), AuthError> {
        match self.privileges(caller)? {
            Privileges::OfUser(_, user) if user.roles.contains(role) => Ok(()),
            privileges => privileges.require_all(),
        }
    }
}

impl Privileges<'_> {
    pub(crate) fn require_all(&self) -> Result<(), AuthError> {
        match self {
            Self::All => Ok(()),
            Self::OfUser(..) => Err(AuthError::Denied),
        }
    }

    pub(crate) fn require_read(&self, range: &KeyRange) -> Result<(), AuthError> {
        self.cover(|role| &role.readable, range)
    }

    pub(crate) fn require_write(&self, range: &KeyRange) -> Result<(), AuthError> {
        self.cover(|role| &role.writable, range)
    }

    pub(crate) fn require_lease_read(&self, leases: &Leases, lease: i64) -> Result<(), AuthError> {
        self.cover_lease(|role| &role.readable, leases, lease)
    }

    pub(crate) fn require_lease_write(&self, leases: &Leases, lease: i64) -> Result<(), AuthError> {
        self.cover_lease(|role| &role.writable, leases, lease)
    }

    fn cover(&self, keys: fn(&Role) -> &KeySet, range: &KeyRange) -> Result<(), AuthError> {
        let Self::OfUser(auth, user) = self else {
            return Ok(());
        };
        let roles = user.roles.iter().filter_map(|name| auth.role(name));
        if cover(roles.map(keys), range) {
            Ok(())
        } else {
            Err(AuthError::Denied)
        }
    }

    /// Checks every key attached to a lease, with one lookup per permitted span instead of per key:
    /// a lease can have a million keys, and this runs for each put that attaches another.
    pub(super) fn cover_lease(
        &self,
        keys: fn(&Role) -> &KeySet,
        leases: &Leases,
        lease: i64,
    ) -> Result<(), AuthError> {
        let Self::OfUser(auth, user) = self else {
            return Ok(());
        };
        let mut from = Bytes::new();
        while let Some(key) = leases.keys_from(lease, from).next() {
            let roles = user.roles.iter().filter_map(|name| auth.role(name));
            match covered_until(roles.map(keys), key) {
                None => return Err(AuthError::Denied),
                Some(SpanEnd::Before(end)) => from = end.clone(),
                Some(SpanEnd::Never) => break,
            }
        }
        Ok(())
    }
}
