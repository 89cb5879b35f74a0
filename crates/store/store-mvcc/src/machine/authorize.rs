//! The permissions that each command requires.
//!
//! Apply checks them against the state that the command would change, so a permission cannot be
//! revoked between the check and the write.

use model::KEY_POLICY_PREFIX;

use crate::auth::{AuthError, Caller, Privileges};
use crate::command::{Command, Op, PutOp, TxnOp};
use crate::image::Image;
use crate::key_range::KeyRange;

impl Image {
    /// Checks that the caller may run `command`.
    ///
    /// # Errors
    /// The caller is anonymous, has a stale token, or lacks a permission.
    pub fn check_command(&self, caller: &Caller, command: &Command) -> Result<(), AuthError> {
        match command {
            // Only members propose these. The clients behind a keep-alive are already
            // authenticated.
            Command::Tick(_) | Command::KeepAlive(_) => return Ok(()),
            _ => {}
        }
        let privileges = self.auth().privileges(caller)?;
        if matches!(privileges, Privileges::All) {
            return Ok(());
        }
        match command {
            Command::Put(put) => self.check_put(&privileges, put),
            Command::Delete(delete) => {
                self.check_delete(&privileges, delete.prev_kv, &delete.range)
            }
            Command::Txn(txn) => self.check_txn(&privileges, txn),
            Command::Revoke { lease } => self.check_lease_writes(&privileges, *lease),
            Command::Grant(_) | Command::KeepAlive(_) | Command::Tick(_) => Ok(()),
            Command::Compact { .. }
            | Command::SetClusterVersion(_)
            | Command::Auth(_)
            | Command::Import(_) => privileges.require_all(),
        }
    }

    /// Checks that the caller may read every key attached to a lease.
    ///
    /// # Errors
    /// See [`crate::auth::Auth::check_root`].
    pub fn check_lease_read(&self, caller: &Caller, lease: i64) -> Result<(), AuthError> {
        let privileges = self.auth().privileges(caller)?;
        privileges.require_lease_read(&self.leases, lease)
    }

    fn check_put(&self, privileges: &Privileges<'_>, put: &PutOp) -> Result<(), AuthError> {
        let key = KeyRange::key(put.key.clone());
        privileges.require_write(&key)?;
        if put.key.starts_with(KEY_POLICY_PREFIX.as_bytes()) && self.rules().protects_policies {
            privileges.require_all()?;
        }
        if put.prev_kv {
            privileges.require_read(&key)?;
        }
        // A caller that may not revoke the lease may not attach a key to it.
        self.check_lease_writes(privileges, put.lease)
    }

    fn check_lease_writes(&self, privileges: &Privileges<'_>, lease: i64) -> Result<(), AuthError> {
        privileges.require_lease_write(&self.leases, lease)
    }

    /// Checks both branches, regardless of which one would run.
    fn check_txn(&self, privileges: &Privileges<'_>, txn: &TxnOp) -> Result<(), AuthError> {
        for compare in &txn.compares {
            privileges.require_read(&compare.range)?;
        }
        for op in txn.success.iter().chain(&txn.failure) {
            match op {
                Op::Range(range) => privileges.require_read(&range.range)?,
                Op::Put(put) => self.check_put(privileges, put)?,
                Op::Delete(delete) => {
                    self.check_delete(privileges, delete.prev_kv, &delete.range)?
                }
                Op::Txn(inner) => self.check_txn(privileges, inner)?,
            }
        }
        Ok(())
    }

    fn check_delete(
        &self,
        privileges: &Privileges<'_>,
        prev_kv: bool,
        range: &KeyRange,
    ) -> Result<(), AuthError> {
        if prev_kv {
            privileges.require_read(range)?;
        }
        if range.intersects_prefix(KEY_POLICY_PREFIX.as_bytes())
            && self
                .key_policies()
                .iter()
                .any(|policy| range.contains(policy.source.key()))
            && self.rules().protects_policies
        {
            privileges.require_all()?;
        }
        privileges.require_write(range)
    }
}
