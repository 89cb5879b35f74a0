//! Stateless validation of requests, following etcd: empty keys, conflicting options, the number of
//! operations, and duplicate keys.
//!
//! The server validates with its operation limit before it proposes. Apply validates again without
//! a limit, so that no log entry can produce a state that breaks these rules.

use crate::command::write_set::WriteSet;
use crate::command::{Command, DeleteOp, GrantOp, Op, PutOp, RangeOp, TxnOp};
use crate::error::CommandError;
use crate::key_range::KeyRange;
use crate::lease::LEASE_TTL_MAX;

/// The default limit on operations in one list of a transaction, as in etcd.
pub const TXN_OPS_MAX: usize = 128;

impl Command {
    /// Validates the command. `ops_max` limits transactions; see [`TxnOp::validate`].
    pub fn validate(&self, ops_max: usize) -> Result<(), CommandError> {
        match self {
            Self::Put(put) => put.validate(),
            Self::Delete(delete) => delete.validate(),
            Self::Txn(txn) => txn.validate(ops_max),
            Self::Grant(grant) => grant.validate(),
            Self::Compact { .. }
            | Self::SetClusterVersion(_)
            | Self::Revoke { .. }
            | Self::KeepAlive(_)
            | Self::Tick(_)
            | Self::Auth(_)
            | Self::Import(_) => Ok(()),
        }
    }
}

impl RangeOp {
    /// Checks that the key is not empty.
    pub fn validate(&self) -> Result<(), CommandError> {
        validate_key(&self.range)
    }
}

impl DeleteOp {
    /// Checks that the key is not empty.
    pub fn validate(&self) -> Result<(), CommandError> {
        validate_key(&self.range)
    }
}

impl PutOp {
    /// Checks that the key is not empty and that the options do not conflict.
    pub fn validate(&self) -> Result<(), CommandError> {
        if self.key.is_empty() {
            return Err(CommandError::EmptyKey);
        }
        if self.ignore_value && !self.value.is_empty() {
            return Err(CommandError::ValueProvided);
        }
        if self.ignore_lease && self.lease != 0 {
            return Err(CommandError::LeaseProvided);
        }
        Ok(())
    }
}

impl GrantOp {
    /// Checks that the TTL is within the limit.
    pub fn validate(&self) -> Result<(), CommandError> {
        if self.ttl > LEASE_TTL_MAX {
            Err(CommandError::LeaseTtlTooLarge)
        } else {
            Ok(())
        }
    }
}

impl TxnOp {
    /// Validates the transaction. `ops_max` limits the compares and each branch. A nested
    /// transaction gets what its parent's longest list leaves over, which also limits the depth.
    pub fn validate(&self, ops_max: usize) -> Result<(), CommandError> {
        self.validate_ops(ops_max, ops_max)?;
        for branch in [&self.success, &self.failure] {
            WriteSet::of(branch).map_err(|_| CommandError::DuplicateKey)?;
        }
        Ok(())
    }

    fn validate_ops(&self, remaining: usize, limit: usize) -> Result<(), CommandError> {
        let longest = self
            .compares
            .len()
            .max(self.success.len())
            .max(self.failure.len());
        let Some(remaining) = remaining.checked_sub(longest) else {
            return Err(CommandError::TooManyOps { limit });
        };
        for compare in &self.compares {
            validate_key(&compare.range)?;
        }
        for op in self.success.iter().chain(&self.failure) {
            match op {
                Op::Range(range) => range.validate()?,
                Op::Put(put) => put.validate()?,
                Op::Delete(delete) => delete.validate()?,
                Op::Txn(txn) => txn.validate_ops(remaining, limit)?,
            }
        }
        Ok(())
    }
}

fn validate_key(range: &KeyRange) -> Result<(), CommandError> {
    if range.start().is_empty() {
        Err(CommandError::EmptyKey)
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests;
