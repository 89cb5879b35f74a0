//! What a caller may do.
//!
//! Owns the rights that each command and each read needs. Apply asks here, on the state that the
//! command would change, so that no right can be taken away between question and deed. Never looks
//! at a token: whoever made a [`Caller`] did.

use bytes::Bytes;

use super::key_set::{KeySet, SpanEnd, cover, covered_until};
use super::{Auth, AuthError, ROOT, Role, User};
use crate::lease::Leases;
use crate::{Command, Image, KeyRange, Op, PutOp, TxnOp};

/// In whose name something is asked for.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Caller {
    /// A client that did not say who it is.
    #[default]
    Anonymous,
    /// A client that proved to be a user.
    User {
        /// The user's name.
        name: String,
        /// The auth revision when that was proved by the password.
        revision: u64,
    },
    /// The mesh itself, looking after its store.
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

/// What somebody may do.
pub(super) enum Privileges<'a> {
    All,
    OfUser(&'a Auth, &'a User),
}

impl Auth {
    /// What the caller may do at all.
    pub(super) fn privileges(&self, caller: &Caller) -> Result<Privileges<'_>, AuthError> {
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

    /// Whether the caller is somebody, if that is asked.
    ///
    /// # Errors
    /// [`AuthError::UserEmpty`] and [`AuthError::InvalidToken`].
    pub fn check_user(&self, caller: &Caller) -> Result<(), AuthError> {
        self.privileges(caller).map(drop)
    }

    /// Whether the caller may do everything.
    ///
    /// # Errors
    /// As [`Auth::check_user`], and [`AuthError::Denied`].
    pub fn check_root(&self, caller: &Caller) -> Result<(), AuthError> {
        self.privileges(caller)?.require_all()
    }

    /// Whether the caller may read all keys of a range.
    ///
    /// # Errors
    /// As [`Auth::check_root`].
    pub fn check_read(&self, caller: &Caller, range: &KeyRange) -> Result<(), AuthError> {
        self.privileges(caller)?.require_read(range)
    }

    /// Whether the caller may know what a user may do: it is that user, or root.
    ///
    /// # Errors
    /// As [`Auth::check_root`].
    pub fn check_see_user(&self, caller: &Caller, user: &str) -> Result<(), AuthError> {
        let is_self = matches!(caller, Caller::User { name, .. } if name == user);
        let privileges = self.privileges(caller)?;
        if is_self {
            Ok(())
        } else {
            privileges.require_all()
        }
    }

    /// Whether the caller may know what a role may do: it has it, or is root.
    ///
    /// # Errors
    /// As [`Auth::check_root`].
    pub fn check_see_role(&self, caller: &Caller, role: &str) -> Result<(), AuthError> {
        match self.privileges(caller)? {
            Privileges::OfUser(_, user) if user.roles.contains(role) => Ok(()),
            privileges => privileges.require_all(),
        }
    }
}

impl Privileges<'_> {
    fn require_all(&self) -> Result<(), AuthError> {
        match self {
            Self::All => Ok(()),
            Self::OfUser(..) => Err(AuthError::Denied),
        }
    }

    fn require_read(&self, range: &KeyRange) -> Result<(), AuthError> {
        self.cover(|role| &role.readable, range)
    }

    fn require_write(&self, range: &KeyRange) -> Result<(), AuthError> {
        self.cover(|role| &role.writable, range)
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

    /// The same of all keys that hang on a lease. Asks once for each span that they are in: there may be a million of
    /// them, and each put of one more asks.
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

impl Image {
    /// Whether the caller may have `command` done.
    ///
    /// # Errors
    /// Why not: it is nobody, it is not who it was, or it lacks a right.
    pub fn check_command(&self, caller: &Caller, command: &Command) -> Result<(), AuthError> {
        match command {
            // Made by members only; keep-alives, for clients who were asked who they are.
            Command::Tick(_) | Command::KeepAlive(_) => return Ok(()),
            _ => {}
        }
        let privileges = self.auth().privileges(caller)?;
        if matches!(privileges, Privileges::All) {
            return Ok(());
        }
        match command {
            Command::Put(put) => self.check_put(&privileges, put),
            Command::Delete(delete) => check_delete(&privileges, delete.prev_kv, &delete.range),
            Command::Txn(txn) => self.check_txn(&privileges, txn),
            Command::Revoke { lease } => self.check_lease_writes(&privileges, *lease),
            Command::Grant(_) | Command::KeepAlive(_) | Command::Tick(_) => Ok(()),
            Command::Compact { .. } | Command::SetClusterVersion(_) | Command::Auth(_) => {
                privileges.require_all()
            }
        }
    }

    /// Whether the caller may read all keys that hang on a lease.
    ///
    /// # Errors
    /// As [`Auth::check_root`].
    pub fn check_lease_read(&self, caller: &Caller, lease: i64) -> Result<(), AuthError> {
        let privileges = self.auth().privileges(caller)?;
        privileges.cover_lease(|role| &role.readable, &self.leases, lease)
    }

    fn check_put(&self, privileges: &Privileges<'_>, put: &PutOp) -> Result<(), AuthError> {
        let key = KeyRange::key(put.key.clone());
        privileges.require_write(&key)?;
        if put.prev_kv {
            privileges.require_read(&key)?;
        }
        // Who could not end the lease must not hang a key on it.
        self.check_lease_writes(privileges, put.lease)
    }

    fn check_lease_writes(&self, privileges: &Privileges<'_>, lease: i64) -> Result<(), AuthError> {
        privileges.cover_lease(|role| &role.writable, &self.leases, lease)
    }

    /// Both branches count, whichever would be taken.
    fn check_txn(&self, privileges: &Privileges<'_>, txn: &TxnOp) -> Result<(), AuthError> {
        for compare in &txn.compares {
            privileges.require_read(&compare.range)?;
        }
        for op in txn.success.iter().chain(&txn.failure) {
            match op {
                Op::Range(range) => privileges.require_read(&range.range)?,
                Op::Put(put) => self.check_put(privileges, put)?,
                Op::Delete(delete) => check_delete(privileges, delete.prev_kv, &delete.range)?,
                Op::Txn(inner) => self.check_txn(privileges, inner)?,
            }
        }
        Ok(())
    }
}

fn check_delete(
    privileges: &Privileges<'_>,
    prev_kv: bool,
    range: &KeyRange,
) -> Result<(), AuthError> {
    if prev_kv {
        privileges.require_read(range)?;
    }
    privileges.require_write(range)
}
