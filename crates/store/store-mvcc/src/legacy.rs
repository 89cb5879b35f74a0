//! The rules under which older releases applied their logs.
//!
//! An entry must have the same effect in every release, and old entries are still applied: after an
//! upgrade, and by a new member that receives the leader's log. So apply follows the rules of the
//! cluster version at that entry. **Removing a rule silently changes stored data.**

use model::Version;

/// What apply does at one cluster version. From [`Version::FLOOR`] on, every switch is on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Rules {
    /// An import can begin.
    pub(crate) allows_imports: bool,
    /// A user without a password can be given one. Otherwise the change succeeds and sets none, as
    /// in etcd.
    pub(crate) sets_first_passwords: bool,
    /// The limit of what a transaction reads also applies to one that writes.
    pub(crate) limits_txn_reads: bool,
    /// Only root may change a key policy.
    pub(crate) protects_policies: bool,
    /// Policies keep a history. Otherwise there is none, and a proposal's `KeysOp` is ignored.
    pub(crate) keeps_key_history: bool,
    /// `TxnOp::skip` makes a gap. Otherwise it is a plain write.
    pub(crate) skips_revisions: bool,
    /// The key history has the messages of commits.
    pub(crate) keeps_messages: bool,
    /// `KeysOp::Evict` spares keys, a trim keeps the version of a current value, and a repeated put
    /// adds no version. Otherwise an eviction acts as a trim.
    pub(crate) evicts: bool,
}

impl Rules {
    pub(crate) fn at(cluster: Version) -> Self {
        let since = |minor| cluster >= Version { major: 0, minor };
        Self {
            allows_imports: since(2),
            sets_first_passwords: since(3),
            limits_txn_reads: since(4),
            protects_policies: since(5),
            keeps_key_history: since(5),
            skips_revisions: since(5),
            keeps_messages: since(6),
            evicts: since(6),
        }
    }
}

#[cfg(test)]
mod tests;
